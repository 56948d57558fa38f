"""Programs on diagnosis codes, time series and text."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F  # noqa: N812
from torch.nn.utils.rnn import pack_padded_sequence, pad_sequence

from .metrics import AUC
from .program import Program, binary_cross_entropy, effects

VOCABULARY = 40


def draw_length(shortest: int, longest: int) -> int:
    return int(torch.randint(shortest, longest + 1, ()))


def draw_text(topics: int = 3) -> tuple[Tensor, int]:
    """Draw tokens from the distribution of a topic. Token 0 is left for padding."""
    topic = int(torch.randint(topics, ()))
    frequencies = (7 * effects(VOCABULARY - 1, 8)[:, topic]).softmax(0)
    return 1 + torch.multinomial(frequencies, draw_length(3, 8), replacement=True), topic


def pad(examples: list[Any]) -> tuple[Tensor, Tensor, Tensor]:
    sequences, labels = zip(*examples, strict=True)
    lengths = torch.tensor([len(sequence) for sequence in sequences])
    return pad_sequence(list(sequences), batch_first=True), lengths, torch.tensor(labels)


class MeanOfCodes(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(VOCABULARY, 16, padding_idx=0)
        self.classifier = nn.Linear(16, 2)

    def forward(self, codes: Tensor) -> Tensor:
        return self.classifier(self.embedding(codes).sum(1) / (codes != 0).sum(1, keepdim=True))


def draw_codes() -> tuple[Tensor, int]:
    codes = torch.randint(1, VOCABULARY, (draw_length(3, 8),))
    risks = effects(VOCABULARY, 1)
    return F.pad(codes, (0, 48 - len(codes))), int(risks[codes].mean() > risks.mean())


class PackedLSTM(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.lstm = nn.LSTM(4, 12, batch_first=True)
        self.dropout = nn.Dropout(0.2)
        self.classifier = nn.Linear(12, 1)

    def forward(self, visits: Tensor, lengths: Tensor) -> Tensor:
        _, (hidden, _) = self.lstm(pack_padded_sequence(visits, lengths.cpu(), batch_first=True, enforce_sorted=False))
        return self.classifier(self.dropout(hidden[-1]))


def draw_visits() -> tuple[Tensor, list[float]]:
    """Draw visits whose outcome depends on one measurement's last change and another's mean."""
    visits = torch.randn(draw_length(2, 5), 4)
    risk = visits[-1, 0] - visits[-2, 0] + 2 * visits[:, 1].mean()
    return visits, [float(risk + 0.5 * torch.randn(()) > 0.8)]


class MaskedTransformer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(VOCABULARY, 8, padding_idx=0)
        self.positions = nn.Embedding(8, 8)
        layer = nn.TransformerEncoderLayer(8, nhead=2, dim_feedforward=16, batch_first=True)
        self.encoder = nn.TransformerEncoder(layer, num_layers=1)
        self.classifier = nn.Linear(8, 3)

    def forward(self, tokens: Tensor, lengths: Tensor) -> Tensor:
        padding = tokens == 0
        hidden = self.embedding(tokens) + self.positions(torch.arange(tokens.size(1), device=tokens.device))
        hidden = self.encoder(hidden, src_key_padding_mask=padding)
        return self.classifier(hidden.masked_fill(padding[..., None], 0).sum(1) / lengths[:, None])


class BagOfWords(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.EmbeddingBag(VOCABULARY, 16)
        self.classifier = nn.Linear(16, 3)
        nn.init.uniform_(self.embedding.weight, -0.5, 0.5)

    def forward(self, tokens: Tensor, offsets: Tensor) -> Tensor:
        return self.classifier(self.embedding(tokens, offsets))


def concatenate(examples: list[Any]) -> tuple[Tensor, Tensor, Tensor]:
    texts, labels = zip(*examples, strict=True)
    offsets = torch.tensor([0, *map(len, texts[:-1])]).cumsum(0)
    return torch.cat(texts), offsets, torch.tensor(labels)


PROGRAMS = [
    Program("padded-codes", MeanOfCodes, draw_codes),
    Program("packed-lstm", PackedLSTM, draw_visits, binary_cross_entropy, AUC, collate=pad),
    Program("transformer", MaskedTransformer, draw_text, collate=pad),
    Program("embedding-bag", BagOfWords, draw_text, collate=concatenate),
]
