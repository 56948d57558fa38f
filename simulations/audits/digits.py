"""Synthetic 8x8 digit images and the small classifier that the audits attack.

Shape suffixes: N images, P pixels.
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
    """Digit images (float32 in [0, 1]) and their labels (int64)."""

    pictures_NP: Tensor
    labels_N: Tensor


def make_digits(count: int, seed: int) -> Digits:
    """Generate digit images with random position, intensity and noise."""
    rng = torch.Generator().manual_seed(seed)
    glyphs = torch.tensor([[[int(pixel) for pixel in row] for row in glyph.split()] for glyph in _GLYPHS])
    labels_N = torch.randint(CLASSES, (count,), generator=rng)
    left_N = torch.randint(SIDE - 5 + 1, (count,), generator=rng).tolist()
    top_N = torch.randint(SIDE - 7 + 1, (count,), generator=rng).tolist()
    placed = [
        pad(glyphs[label], (left, SIDE - 5 - left, top, SIDE - 7 - top)).flatten()
        for label, left, top in zip(labels_N.tolist(), left_N, top_N, strict=True)
    ]
    strength_N1 = 0.5 + 0.5 * torch.rand(count, 1, generator=rng)
    noise_NP = 0.15 * torch.randn(count, SIDE * SIDE, generator=rng)
    return Digits((torch.stack(placed) * strength_N1 + noise_NP).clamp(0, 1), labels_N)


def make_network(seed: int) -> nn.Module:
    """Create a small classifier whose first layer is fully connected."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        return nn.Sequential(nn.Linear(SIDE**2, 64), nn.Sigmoid(), nn.Linear(64, CLASSES))
