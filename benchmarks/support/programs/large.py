"""Two models of a realistic size, with random weights, for measuring time only."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F  # noqa: N812

from .program import Program
from .sequences import pad


def convolve(inputs: int, outputs: int, kernel: int, stride: int = 1) -> nn.Module:
    return nn.Sequential(nn.Conv2d(inputs, outputs, kernel, stride, kernel // 2, bias=False), nn.GroupNorm(32, outputs))


class BasicBlock(nn.Module):
    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        stride = outputs // inputs
        self.body = nn.Sequential(convolve(inputs, outputs, 3, stride), nn.ReLU(), convolve(outputs, outputs, 3))
        self.shortcut = nn.Identity() if stride == 1 else convolve(inputs, outputs, 1, stride)

    def forward(self, images: Tensor) -> Tensor:
        return F.relu(self.body(images) + self.shortcut(images))


def build_resnet() -> nn.Module:
    widths = [64, 64, 64, 128, 128, 256, 256, 512, 512]
    stem = convolve(3, 64, 7, 2), nn.ReLU(), nn.MaxPool2d(3, 2, 1)
    head = nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(512, 10)
    return nn.Sequential(*stem, *map(BasicBlock, widths, widths[1:]), *head)


def build_minilm() -> nn.Module:
    import transformers

    sizes = {"hidden_size": 384, "intermediate_size": 1536, "num_hidden_layers": 6, "num_attention_heads": 12}
    return transformers.BertForSequenceClassification(transformers.BertConfig(**sizes))


def draw_sentence() -> tuple[Tensor, int]:
    """Draw a text whose length is log-normal, with a median of 24 tokens."""
    length = int((24 * (0.6 * torch.randn(())).exp()).clamp(4, 128))
    return torch.randint(1, 30_000, (length,)), int(torch.randint(2, ()))


def sentence_loss(model: nn.Module, batch: Any, reduction: str = "mean") -> Tensor:
    """Pass position and type ids for every example, without which Opacus cannot run BERT."""
    tokens, _, labels = batch
    positions = torch.arange(tokens.shape[1], device=tokens.device).expand_as(tokens)
    output = model(tokens, attention_mask=tokens != 0, position_ids=positions, token_type_ids=torch.zeros_like(tokens))
    return F.cross_entropy(output.logits, labels, reduction=reduction)


LARGE = {
    "resnet-18": Program("resnet-18", build_resnet, lambda: (torch.randn(3, 64, 64), int(torch.randint(10, ())))),
    "minilm": Program("minilm", build_minilm, draw_sentence, sentence_loss, collate=pad),
}
