"""Small pictures of digits, drawn here: enough to train on, and to recognise when they come back.

Shape suffixes: N pictures, P their 64 pixels.

The model under attack.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.nn.functional import pad

SIDE = 8
CLASSES = 10
_GLYPHS = (  # seven rows of five pixels
    "01110 10001 10011 10101 11001 10001 01110",
    "00100 01100 00100 00100 00100 00100 01110",
    "01110 10001 00001 00110 01000 10000 11111",
    "01110 10001 00001 00110 00001 10001 01110",
    "00010 00110 01010 10010 11111 00010 00010",
    "11111 10000 11110 00001 00001 10001 01110",
    "00110 01000 10000 11110 10001 10001 01110",
    "11111 00001 00010 00100 01000 01000 01000",
    "01110 10001 10001 01110 10001 10001 01110",
    "01110 10001 10001 01111 00001 00010 01100",
)


@dataclass(frozen=True, slots=True)
class Digits:
    """Pictures from 0 to 1, float32, and what they show, int64."""

    pictures_NP: Tensor
    labels_N: Tensor


def make_digits(count: int, seed: int) -> Digits:
    """So many, each in a place, a strength and a grain of its own."""
    draw = torch.Generator().manual_seed(seed)
    glyphs = torch.tensor([[[int(pixel) for pixel in row] for row in glyph.split()] for glyph in _GLYPHS])
    labels_N = torch.randint(CLASSES, (count,), generator=draw)
    left_N = torch.randint(SIDE - 5 + 1, (count,), generator=draw).tolist()
    top_N = torch.randint(SIDE - 7 + 1, (count,), generator=draw).tolist()
    placed = [
        pad(glyphs[label], (left, SIDE - 5 - left, top, SIDE - 7 - top)).flatten()
        for label, left, top in zip(labels_N.tolist(), left_N, top_N, strict=True)
    ]
    strength_N1 = 0.5 + 0.5 * torch.rand(count, 1, generator=draw)
    grain_NP = 0.15 * torch.randn(count, SIDE * SIDE, generator=draw)
    return Digits((torch.stack(placed) * strength_N1 + grain_NP).clamp(0, 1), labels_N)


def make_network(seed: int) -> nn.Module:
    """A small classifier of digits, whose first layer sees the whole picture."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        return nn.Sequential(nn.Linear(SIDE**2, 64), nn.Sigmoid(), nn.Linear(64, CLASSES))
