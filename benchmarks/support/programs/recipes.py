"""Programs after the common recipes of PyTorch, Hugging Face and MONAI. They played no part in choosing any default."""

from __future__ import annotations

import tempfile
from functools import cache
from typing import Any

import foedus
import torch
from torch import Tensor, nn
from torch.nn import functional as F  # noqa: N812
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader

from .frameworks import CLS_TOKEN, build_bert, draw_rhythm, pretrain_bert, segment
from .images import draw_stripes
from .metrics import R_SQUARED, Metric, dice
from .program import Program, effects, predict
from .sequences import VOCABULARY, draw_length, draw_text

IGNORED = -100
STATES = 12
PIXELS = torch.cartesian_prod(*[torch.arange(8.0)] * 2).view(8, 8, 2)


def pad_fields(examples: list[Any]) -> dict[str, Tensor]:
    """Pad as the collators of transformers do."""
    batch = {}
    for key in examples[0]:
        values = [torch.tensor(example[key]) for example in examples]
        fill = IGNORED if key == "labels" else 0
        batch[key] = pad_sequence(values, True, fill) if values[0].dim() else torch.stack(values)
    return batch | {"attention_mask": (batch["input_ids"] != 0).long()}


def own_loss(model: nn.Module, batch: Any) -> Tensor:
    return model(**batch).loss


def known(logits: Tensor, labels: Tensor) -> tuple[Tensor, Tensor]:
    return logits[labels != IGNORED], labels[labels != IGNORED]


def build_pretrained(name: str, num_labels: int) -> nn.Module:
    import transformers

    model = getattr(transformers, name)(build_bert(num_labels).config)
    model.bert.load_state_dict({key: value for key, value in pretrain_bert().items() if "pooler" not in key})
    return model


def draw_tagged() -> dict[str, Any]:
    tokens, _ = draw_text(topics=8)
    tags = (tokens % 5 == 0) + 2 * (tokens % 5 == 1)
    return {"input_ids": [CLS_TOKEN, *tokens.tolist()], "labels": [IGNORED, *tags.tolist()]}


def tag(model: nn.Module, batch: Any) -> tuple[Tensor, Tensor]:
    return known(model(**batch).logits, batch["labels"])


def draw_question() -> dict[str, Any]:
    tokens = torch.randint(5, VOCABULARY, (draw_length(4, 7),))
    start = int(torch.randint(len(tokens) - 1, ()))
    tokens[start], tokens[start + 1] = draw_length(1, 2), draw_length(3, 4)
    return {"input_ids": [CLS_TOKEN, *tokens.tolist()], "start_positions": start + 1, "end_positions": start + 2}


def find_start(model: nn.Module, batch: Any) -> tuple[Tensor, Tensor]:
    return model(**batch).start_logits.masked_fill(batch["attention_mask"] == 0, -1e4), batch["start_positions"]


def draw_chain() -> dict[str, Any]:
    """Draw a sentence from a Markov chain."""
    tokens = [draw_length(1, STATES)]
    for _ in range(draw_length(4, 7)):
        tokens.append(1 + int(torch.multinomial((8 * effects(STATES, STATES)[:, tokens[-1] - 1]).softmax(0), 1)))
    return {"input_ids": tokens, "labels": tokens}


class TiedLanguageModel(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.encoder = nn.Embedding(STATES + 1, 16)
        self.rnn = nn.GRU(16, 16, batch_first=True)
        self.drop = nn.Dropout(0.1)
        self.decoder = nn.Linear(16, STATES + 1)
        self.decoder.weight = self.encoder.weight
        nn.init.uniform_(self.encoder.weight, -0.1, 0.1)

    def forward(self, tokens: Tensor) -> Tensor:
        return self.decoder(self.drop(self.rnn(self.drop(self.encoder(tokens)))[0])).log_softmax(-1)


def tied_loss(model: nn.Module, batch: Any) -> Tensor:
    return F.nll_loss(model(batch["input_ids"][:, :-1]).flatten(0, 1), batch["labels"][:, 1:].flatten())


def continue_tied(model: nn.Module, batch: Any) -> tuple[Tensor, Tensor]:
    return known(model(batch["input_ids"][:, :-1]), batch["labels"][:, 1:])


def build_gpt() -> nn.Module:
    import transformers

    sizes = {"vocab_size": STATES + 1, "n_positions": 8, "n_embd": 16, "n_layer": 1, "n_head": 2, "n_inner": 32}
    return transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes, bos_token_id=0, eos_token_id=0))


def continue_gpt(model: nn.Module, batch: Any) -> tuple[Tensor, Tensor]:
    return known(model(**batch).logits[:, :-1], batch["labels"][:, 1:])


def port_gpt(examples: list[Any], **options: Any) -> foedus.TorchTask:
    import transformers

    def build_trainer() -> Any:
        schedule = {"learning_rate": 3e-3, "lr_scheduler_type": "cosine", "warmup_steps": 10, "weight_decay": 0.1}
        arguments = transformers.TrainingArguments(tempfile.gettempdir(), **schedule, report_to="none", use_cpu=True)
        return transformers.Trainer(build_gpt(), arguments, data_collator=pad_fields, train_dataset=examples)

    return foedus.from_trainer(build_trainer, **options)


class Translator(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.words = nn.Embedding(STATES + 2, 16)
        self.positions = nn.Embedding(4, 16)
        self.transformer = nn.Transformer(16, 2, 1, 1, 32, dropout=0.1, batch_first=True)
        self.generator = nn.Linear(16, STATES + 2)

    def forward(self, source: Tensor, target: Tensor) -> Tensor:
        embedded = [self.words(one) + self.positions.weight[: one.size(1)] for one in (source, target)]
        mask = nn.Transformer.generate_square_subsequent_mask(target.size(1), device=target.device)
        return self.generator(self.transformer(*embedded, tgt_mask=mask))


def draw_translation() -> tuple[Tensor, Tensor]:
    source = torch.randint(1, 7, (3,))
    return source, F.pad(source + 6, (1, 0), value=STATES + 1)


def translate(model: nn.Module, batch: Any) -> tuple[Tensor, Tensor]:
    source, target = batch
    return model(source, target[:, :-1]).flatten(0, 1), target[:, 1:].flatten()


def translation_loss(model: nn.Module, batch: Any) -> Tensor:
    return F.cross_entropy(*translate(model, batch), ignore_index=0)


def smoothed_loss(model: nn.Module, batch: Any) -> Tensor:
    return F.cross_entropy(*predict(model, batch), label_smoothing=0.1)


@cache
def define_one_cycle() -> type[nn.Module]:
    import lightning

    class OneCycle(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.layers = nn.Sequential(
                nn.Conv1d(1, 8, 7), nn.GELU(), nn.AdaptiveMaxPool1d(1), nn.Flatten(), nn.Linear(8, 3)
            )

        def forward(self, signals: Tensor) -> Tensor:
            return self.layers(signals)

        def training_step(self, batch: Any, batch_idx: int) -> Tensor:  # noqa: ARG002
            return smoothed_loss(self, batch)

        def configure_optimizers(self) -> Any:
            optimizer = torch.optim.SGD(self.parameters(), lr=0.05, momentum=0.9, weight_decay=5e-4)
            scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, epochs=30, steps_per_epoch=20)
            return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "interval": "step"}}

    return OneCycle


def build_one_cycle() -> nn.Module:
    return define_one_cycle()()


def port_one_cycle(examples: list[Any], **options: Any) -> foedus.TorchTask:
    return foedus.from_lightning(build_one_cycle, DataLoader(examples, batch_size=32, shuffle=True), **options)


def build_cnn() -> nn.Module:
    return nn.Sequential(nn.Conv2d(1, 8, 3), nn.ReLU(), nn.MaxPool2d(3), nn.Flatten(), nn.Linear(32, 4))


def mixup_loss(model: nn.Module, batch: Any) -> Tensor:
    images, labels = batch
    if not model.training:
        return F.cross_entropy(model(images), labels)
    share, others = torch.distributions.Beta(0.4, 0.4).sample(), torch.randperm(len(images))
    logits = model(share * images + (1 - share) * images[others])
    return share * F.cross_entropy(logits, labels) + (1 - share) * F.cross_entropy(logits, labels[others])


class VisionTransformer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.patches = nn.Conv2d(1, 16, 4, stride=4)
        self.token = nn.Parameter(torch.zeros(1, 1, 16))
        self.positions = nn.Parameter(0.02 * torch.randn(1, 5, 16))
        self.block = nn.TransformerEncoderLayer(16, 2, 32, 0.0, "gelu", batch_first=True, norm_first=True)
        self.head = nn.Sequential(nn.LayerNorm(16), nn.Linear(16, 4))

    def forward(self, images: Tensor) -> Tensor:
        tokens = torch.cat([self.token.expand(len(images), -1, -1), self.patches(images).flatten(2).mT], 1)
        return self.head(self.block(tokens + self.positions)[:, 0])


class Autoencoder(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.encoder = nn.Sequential(nn.Flatten(), nn.Linear(64, 24), nn.ReLU(), nn.Linear(24, 8))
        self.decoder = nn.Sequential(nn.Linear(4, 24), nn.ReLU(), nn.Linear(24, 64), nn.Sigmoid())

    def forward(self, images: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        mean, log_variance = self.encoder(images).chunk(2, 1)
        return self.decoder(mean + torch.randn_like(mean) * (0.5 * log_variance).exp()), mean, log_variance


def draw_disc(radius: float) -> Tensor:
    return ((PIXELS - 1 - 5 * torch.rand(2)).norm(dim=-1) < radius).float()[None]


def evidence_loss(model: nn.Module, batch: Any) -> Tensor:
    rebuilt, mean, log_variance = model(batch[0])
    divergence = -0.5 * (1 + log_variance - mean.square() - log_variance.exp()).sum()
    return (F.binary_cross_entropy(rebuilt, batch[0].flatten(1), reduction="sum") + divergence) / len(rebuilt)


def rebuild(model: nn.Module, batch: Any) -> tuple[Tensor, Tensor]:
    return model(batch[0])[0], batch[0].flatten(1)


def draw_birth() -> tuple[Tensor, Tensor]:
    """Draw a pregnancy's weeks and the mother's height, weight and age, with the child's weight in grams."""
    hidden = torch.randn(4)
    grams = 3400 + 400 * hidden @ effects(4, 1)[:, 0] + (200 + 50 * hidden[0].tanh()) * torch.randn(())
    return torch.tensor([39.0, 1.65, 68, 30]) + torch.tensor([2.0, 0.07, 12, 5]) * hidden, grams


def build_regressor() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 32), nn.SiLU(), nn.Linear(32, 1), nn.Flatten(0))


def huber_loss(model: nn.Module, batch: Any) -> Tensor:
    return F.smooth_l1_loss(*predict(model, batch))


def draw_organs() -> dict[str, Tensor]:
    label = torch.maximum(draw_disc(2.5), 2 * draw_disc(1.5))
    return {"image": (label == 1).float() - (label == 2).float() + 0.5 * torch.randn_like(label), "label": label}


def build_segresnet() -> nn.Module:
    from monai.networks.nets import SegResNet

    norm = ("GROUP", {"num_groups": 2})
    return SegResNet(2, init_filters=4, out_channels=3, norm=norm, blocks_down=(1, 1), blocks_up=(1,))


def dice_ce_loss(model: nn.Module, batch: Any) -> Tensor:
    from monai.losses import DiceCELoss

    return DiceCELoss(to_onehot_y=True, softmax=True)(*segment(model, batch))


def mean_dice(logits: Tensor, labels: Tensor) -> float:
    return sum(dice(logits.argmax(1, keepdim=True) == organ, labels == organ) for organ in (1, 2)) / 2


def build_densenet() -> nn.Module:
    from monai.networks.nets import DenseNet

    return DenseNet(2, 1, 4, init_features=8, growth_rate=4, block_config=(1,), bn_size=2)


def recipe(*arguments: Any, **options: Any) -> Program:
    return Program(*arguments, **options, separable=False)


MEAN_DICE = Metric("Dice", mean_dice, lambda _: 0.0)
PROGRAMS = [
    recipe(
        "token-classification",
        lambda: build_pretrained("BertForTokenClassification", 3),
        draw_tagged,
        own_loss,
        predict=tag,
        collate=pad_fields,
    ),
    recipe(
        "question-answering",
        lambda: build_pretrained("BertForQuestionAnswering", 2),
        draw_question,
        own_loss,
        predict=find_start,
        collate=pad_fields,
    ),
    recipe("gpt-trainer", build_gpt, draw_chain, own_loss, predict=continue_gpt, collate=pad_fields, port=port_gpt),
    recipe("tied-weights", TiedLanguageModel, draw_chain, tied_loss, predict=continue_tied, collate=pad_fields),
    recipe("translation", Translator, draw_translation, translation_loss, predict=translate),
    recipe("one-cycle", build_one_cycle, draw_rhythm, smoothed_loss, port=port_one_cycle),
    recipe("mixup", build_cnn, draw_stripes, mixup_loss),
    recipe("vision-transformer", VisionTransformer, draw_stripes),
    recipe("variational", Autoencoder, lambda: (draw_disc(2.5),), evidence_loss, R_SQUARED, rebuild),
    recipe("birth-weight", build_regressor, draw_birth, huber_loss, R_SQUARED),
    recipe("segresnet", build_segresnet, draw_organs, dice_ce_loss, MEAN_DICE, segment),
    recipe("densenet", build_densenet, lambda: draw_stripes(12, 12)),
]
