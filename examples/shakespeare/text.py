"""Character encoding and windowing of the Shakespeare text.

Shape suffixes: C characters, S positions in a window.
"""

from __future__ import annotations

from dataclasses import dataclass
from importlib import resources

import torch
from torch import Tensor

from ...errors import ConfigError

ROLES = ("hamlet", "iago", "rosalind", "macbeth")
ALPHABET = "\n !\"'(),-.:;?ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"
TEST_SHARE = 0.1


@dataclass(frozen=True, slots=True, eq=False)
class Windows:
    """A dataset of (inputs, targets) windows of shape (S,), with the targets shifted by one character."""

    characters_C: Tensor
    length: int

    def __len__(self) -> int:
        return (len(self.characters_C) - 1) // self.length

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        if not 0 <= index < len(self):
            raise IndexError(f"index {index} is out of range for {len(self)} windows")
        start = index * self.length
        window = self.characters_C[start : start + self.length + 1]
        return window[:-1], window[1:]


def split_windows(characters_C: Tensor, length: int) -> tuple[Windows, Windows]:
    """Split a text into training and test windows of ``length`` characters."""
    cut = round((1 - TEST_SHARE) * len(characters_C))
    return Windows(characters_C[:cut], length), Windows(characters_C[cut:], length)


def load_role(role: str) -> Tensor:
    """Load and encode the text of one of the ``ROLES``."""
    if role not in ROLES:
        raise ConfigError(f"there is no role {role!r}", hint=f"choose one of {', '.join(ROLES)}")
    return encode(resources.files(__package__).joinpath(f"{role}.txt").read_text(encoding="ascii"))


def encode(text: str) -> Tensor:
    """Encode text as int64 indices into ``ALPHABET``, skipping unknown characters."""
    indices = {character: index for index, character in enumerate(ALPHABET)}
    return torch.tensor([indices[character] for character in text if character in indices])
