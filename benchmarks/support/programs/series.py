"""Two programs on real sequences of different lengths. Their data is not part of foedus.

``icu.npz`` holds sets A and B of the PhysioNet/CinC Challenge 2012 (Silva et al. 2012) in bins of two hours: ``series``
[34 measurements, stays, 24 bins] with NaN for missing values, ``static`` [stays, 4] and ``death``. ``abstracts.csv.gz``
is the test file of Medical Abstracts (Schopf, Braun and Matthes 2022).
"""

from __future__ import annotations

import csv
import gzip
import re
import zlib
from collections.abc import Callable
from itertools import cycle
from pathlib import Path
from typing import Any

import foedus
import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F  # noqa: N812
from torch.nn.utils.rnn import pack_padded_sequence, pad_sequence

from .program import Program, binary_cross_entropy

NUM_BINS, NUM_WORDS, VOCABULARY = 24, 128, 8192
PADDED = ", padded by the dataset"


class StayGRU(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.series, self.static = foedus.Standardize(34), foedus.Standardize(4)
        self.gru = nn.GRU(68, 32, batch_first=True)
        self.dropout, self.out = nn.Dropout(0.2), nn.Linear(36, 1)

    def forward(self, values: Tensor, measured: Tensor, lengths: Tensor, static: Tensor) -> Tensor:
        inputs = torch.cat([self.series(values), measured], -1)
        _, state = self.gru(pack_padded_sequence(inputs, lengths.cpu(), batch_first=True, enforce_sorted=False))
        return self.out(torch.cat([self.dropout(state[-1]), self.static(static)], 1))


def read_stays(path: Path) -> list[tuple[Tensor, Tensor, Tensor, list[float]]]:
    """Carry values forward, and drop the bins without a measurement."""
    data = dict(np.load(path))
    values = data["series"].transpose(1, 2, 0).astype(np.float32)
    measured = np.isfinite(values)
    for step in range(1, NUM_BINS):
        values[:, step] = np.where(measured[:, step], values[:, step], values[:, step - 1])
    stays = zip(values, measured, measured.any(2), data["static"], data["death"], strict=True)
    return [
        (torch.tensor(own[kept]), torch.tensor(mask[kept]).float(), torch.tensor(static).float(), [float(death)])
        for own, mask, kept, static, death in stays
        if kept.any()
    ]


def pad_stays(examples: list[Any]) -> tuple[Tensor, ...]:
    values, measured, static, labels = map(list, zip(*examples, strict=True))
    masks = pad_sequence(measured, batch_first=True)
    lengths = masks.any(2).sum(1).clamp(min=1)
    return pad_sequence(values, batch_first=True), masks, lengths, torch.stack(static), torch.tensor(labels)


class MeanOfWords(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(VOCABULARY, 32, padding_idx=0)
        self.dropout, self.out = nn.Dropout(0.2), nn.Linear(32, 5)

    def forward(self, tokens: Tensor) -> Tensor:
        return self.out(self.dropout(self.embedding(tokens).sum(1) / (tokens > 0).sum(1, keepdim=True).clamp(min=1)))


def read_abstracts(path: Path) -> list[tuple[Tensor, int]]:
    """Hash the first words of each abstract."""

    def encode(text: str) -> Tensor:
        words = re.findall("[a-z]+", text.lower())[:NUM_WORDS]
        return torch.tensor([1 + zlib.crc32(word.encode()) % (VOCABULARY - 1) for word in words])

    with gzip.open(path, "rt") as file:
        return [(encode(row["medical_abstract"]), int(row["condition_label"]) - 1) for row in csv.DictReader(file)]


def pad_texts(examples: list[Any]) -> tuple[Tensor, Tensor]:
    texts, labels = map(list, zip(*examples, strict=True))
    return pad_sequence(texts, batch_first=True), torch.tensor(labels)


def load_programs(folder: Path) -> dict[str, Program]:
    """Return each program as people write it, and with padding in the dataset."""
    stays, texts = read_stays(folder / "icu.npz"), read_abstracts(folder / "abstracts.csv.gz")
    long_stays = [(*(F.pad(one, (0, 0, 0, NUM_BINS - len(one))) for one in stay[:2]), *stay[2:]) for stay in stays]
    long_texts = [(F.pad(text, (0, NUM_WORDS - len(text))), label) for text, label in texts]

    def take(examples: list[Any]) -> Callable[[], Any]:
        return cycle(examples).__next__

    programs = []
    for suffix, own_stays, own_texts in (("", stays, texts), (PADDED, long_stays, long_texts)):
        programs.append(Program(f"icu{suffix}", StayGRU, take(own_stays), binary_cross_entropy, collate=pad_stays))
        programs.append(Program(f"abstracts{suffix}", MeanOfWords, take(own_texts), collate=pad_texts))
    return {program.name: program for program in programs}
