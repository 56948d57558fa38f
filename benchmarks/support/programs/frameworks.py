"""Programs for Lightning, the Hugging Face Trainer and MONAI, which are imported only when their program runs."""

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

from .metrics import DICE
from .program import Program, pretrain, seeded
from .sequences import VOCABULARY, draw_text

CLS_TOKEN = VOCABULARY
VOXELS = torch.cartesian_prod(*[torch.arange(4.0)] * 3).view(1, 4, 4, 4, 3)


def draw_rhythm() -> tuple[Tensor, int]:
    label = int(torch.multinomial(torch.tensor([0.5, 0.3, 0.2]), 1))
    frequency = [1.0, 1.7, 0.4][label] + 0.1 * torch.randn(())
    return (frequency * torch.arange(24) + 2 * torch.pi * torch.rand(())).sin() + 0.6 * torch.randn(1, 24), label


@cache
def define_rhythm_classifier() -> type[nn.Module]:
    import lightning

    class RhythmClassifier(lightning.LightningModule):
        def __init__(self, learning_rate: float = 0.01) -> None:  # noqa: ARG002
            super().__init__()
            self.save_hyperparameters()
            self.convolution = nn.Conv1d(1, 8, 7)
            self.classifier = nn.Linear(8, 3)

        def forward(self, signals: Tensor) -> Tensor:
            return self.classifier(self.convolution(signals).relu().mean(2))

        def training_step(self, batch: Any, batch_idx: int) -> Tensor:  # noqa: ARG002
            signals, labels = batch
            loss = F.cross_entropy(self(signals), labels)
            self.log("train_loss", loss)
            return loss

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.Adam(self.parameters(), lr=self.hparams.learning_rate)

    return RhythmClassifier


def build_rhythm_classifier() -> nn.Module:
    return define_rhythm_classifier()()


def port_lightning(examples: list[Any], **options: Any) -> foedus.TorchTask:
    return foedus.from_lightning(build_rhythm_classifier, DataLoader(examples, batch_size=32, shuffle=True), **options)


def tokenize(tokens: Tensor, label: int) -> dict[str, Any]:
    return {"input_ids": [CLS_TOKEN, *tokens.tolist()], "labels": label}


def draw_note() -> dict[str, Any]:
    tokens, topic = draw_text(topics=6)
    return tokenize(tokens, topic % 2)


def pad_notes(notes: list[Any]) -> dict[str, Tensor]:
    tokens = pad_sequence([torch.tensor(note["input_ids"]) for note in notes], batch_first=True)
    labels = torch.tensor([note["labels"] for note in notes])
    return {"input_ids": tokens, "attention_mask": (tokens != 0).long(), "labels": labels}


def classify_notes(model: nn.Module, batch: Any) -> tuple[Tensor, Tensor]:
    return model(input_ids=batch["input_ids"], attention_mask=batch["attention_mask"]).logits, batch["labels"]


def note_loss(model: nn.Module, batch: Any, reduction: str = "mean") -> Tensor:
    return F.cross_entropy(*classify_notes(model, batch), reduction=reduction)


def build_bert(num_labels: int) -> Any:
    import transformers

    config = transformers.BertConfig(
        vocab_size=VOCABULARY + 1,
        hidden_size=16,
        num_hidden_layers=1,
        num_attention_heads=2,
        intermediate_size=16,
        max_position_embeddings=16,
        num_labels=num_labels,
    )
    return transformers.BertForSequenceClassification(config)


@cache
def pretrain_bert() -> dict[str, Tensor]:
    with seeded(9002):
        model = build_bert(8)
        notes = [tokenize(*draw_text(topics=8)) for _ in range(2000)]
        pretrain(model, note_loss, DataLoader(notes, batch_size=64, collate_fn=pad_notes), epochs=4)
    return model.bert.state_dict()


def build_note_classifier() -> nn.Module:
    model = build_bert(2)
    model.bert.load_state_dict(pretrain_bert())
    return model


def build_trainer(examples: list[Any]) -> Any:
    import transformers

    arguments = transformers.TrainingArguments(
        output_dir=tempfile.gettempdir(),
        learning_rate=1e-3,
        weight_decay=0.01,
        per_device_train_batch_size=32,
        save_strategy="no",
        report_to="none",
        use_cpu=True,
    )
    return transformers.Trainer(build_note_classifier(), arguments, data_collator=pad_notes, train_dataset=examples)


def port_trainer(examples: list[Any], **options: Any) -> foedus.TorchTask:
    return foedus.from_trainer(lambda: build_trainer(examples), **options)


def draw_scan() -> dict[str, Tensor]:
    lesion = ((VOXELS - 3 * torch.rand(3)).norm(dim=-1) < 1 + 0.7 * torch.rand(())).float()
    return {"image": lesion + 0.4 * torch.randn_like(lesion), "label": lesion}


def build_unet() -> nn.Module:
    from monai.networks.nets import UNet

    return UNet(spatial_dims=3, in_channels=1, out_channels=1, channels=(4, 4), strides=(2,))


def segment(model: nn.Module, batch: Any) -> tuple[Tensor, Tensor]:
    return model(batch["image"]), batch["label"]


def dice_loss(model: nn.Module, batch: Any, reduction: str = "mean") -> Tensor:
    from monai.losses import DiceLoss

    return DiceLoss(sigmoid=True, reduction=reduction)(*segment(model, batch))


PROGRAMS = [
    Program("lightning", build_rhythm_classifier, draw_rhythm, port=port_lightning),
    Program(
        "trainer",
        build_note_classifier,
        draw_note,
        note_loss,
        predict=classify_notes,
        collate=pad_notes,
        port=port_trainer,
    ),
    Program("monai-unet", build_unet, draw_scan, dice_loss, DICE, segment),
]
