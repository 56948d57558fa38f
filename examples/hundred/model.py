"""A pretrained BERT encoder with LoRA in its last feed-forward block, and a head that predicts a diagnosis's chapter.

Shape suffixes: B diagnoses, T tokens, H hidden values, C chapters.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence
from typing import Any

import peft
import torch
import transformers
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from ...client_sdk.tasks.huggingface.lora import freeze_lora_a
from ...errors import ConfigError
from .data import NUM_CHAPTERS, Diagnosis

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
MAX_LENGTH = 16  # tokens; five of six diagnoses fit
LORA_RANK, LORA_ALPHA = 4, 8


class Encoder(nn.Module):
    """BERT up to its last feed-forward block, averaged over the tokens. DP-SGD runs it once per diagnosis."""

    def __init__(self, bert: nn.Module) -> None:
        super().__init__()
        self.bert = bert

    def forward(self, tokens_BT: Tensor, mask_BT: Tensor) -> Tensor:
        states_BTH: Tensor = self.bert(tokens_BT, mask_BT).last_hidden_state
        return (states_BTH * mask_BT[..., None]).sum(1) / mask_BT.sum(1, keepdim=True)


class Classifier(nn.Module):
    """The last feed-forward block, which it takes out of BERT's last ``layer``, and the head."""

    def __init__(self, layer: Any, hidden_size: int) -> None:
        super().__init__()
        self.intermediate, self.output = layer.intermediate, layer.output
        layer.intermediate, layer.output = nn.Identity(), _Residual()
        self.head = nn.Linear(hidden_size, NUM_CHAPTERS)
        nn.init.zeros_(self.head.weight)
        nn.init.zeros_(self.head.bias)

    def forward(self, pooled_BH: Tensor) -> Tensor:
        logits_BC: Tensor = self.head(self.output(self.intermediate(pooled_BH), pooled_BH))
        return logits_BC


class _Residual(nn.Module):
    def forward(self, _block_BTH: Tensor, residual_BTH: Tensor) -> Tensor:
        return residual_BTH


class ChapterModel(nn.Module):
    """The encoder followed by the classifier."""

    def __init__(self, encoder: Encoder, classifier: Classifier) -> None:
        super().__init__()
        self.encoder, self.classifier = encoder, classifier

    def forward(self, tokens_BT: Tensor, mask_BT: Tensor) -> Tensor:
        logits_BC: Tensor = self.classifier(self.encoder(tokens_BT, mask_BT))
        return logits_BC


class SharedBase:
    """Loads a BERT model, by name or folder, and builds modules that share its frozen weights."""

    def __init__(self, model: str) -> None:
        transformers.logging.set_verbosity_error()  # type: ignore[no-untyped-call]
        transformers.logging.disable_progress_bar()  # type: ignore[no-untyped-call]
        try:
            config = transformers.AutoConfig.from_pretrained(model)
            if config.model_type != "bert":
                raise ConfigError(f"{model} is a {config.model_type} model, expected a BERT model such as {MODEL}")
            config.hidden_dropout_prob = config.attention_probs_dropout_prob = 0.0
            bert: Any = transformers.BertModel.from_pretrained(model, config=config, add_pooling_layer=False)
            self._tokenizer = transformers.AutoTokenizer.from_pretrained(model)
        except (OSError, ValueError) as error:
            raise ConfigError(
                f"cannot load the model {model!r}: {str(error).strip().splitlines()[0]}",
                hint=f"fetch https://huggingface.co/{MODEL} into a folder, and pass it as --model FOLDER",
            ) from error
        lora = peft.LoraConfig(r=LORA_RANK, lora_alpha=LORA_ALPHA, target_modules=["dense"])
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(0)  # every process must draw the same frozen A
            classifier = Classifier(bert.float().requires_grad_(False).encoder.layer[-1], config.hidden_size)
            freeze_lora_a(peft.inject_adapter_in_model(lora, classifier))
        classifier.head.requires_grad_(True)
        self._template = ChapterModel(Encoder(bert), classifier)

    def build(self) -> ChapterModel:
        """Return a new module, with its own copy of the trainable weights only."""
        shared = {id(weight): weight for weight in self._template.parameters() if not weight.requires_grad}
        return copy.deepcopy(self._template, shared)

    def tokenize(self, diagnoses: Sequence[Diagnosis]) -> TensorDataset:
        """Return the tokens, attention masks and chapters."""
        texts, chapters = zip(*diagnoses, strict=True)
        inputs = self._tokenizer(
            list(texts), truncation=True, max_length=MAX_LENGTH, padding="max_length", return_tensors="pt"
        )
        return TensorDataset(inputs["input_ids"], inputs["attention_mask"], torch.tensor(chapters))
