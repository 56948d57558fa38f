"""What a role says, as numbers, cut into windows to train and to test on.

Shape suffixes: C characters, S positions of a window.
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
    """Stretches of a text, each with the characters that follow: (int64 of shape (S,), the same one later)."""

    characters_C: Tensor
    length: int

    def __len__(self) -> int:
        return (len(self.characters_C) - 1) // self.length

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        if not 0 <= index < len(self):
            raise IndexError(f"there are {len(self)} windows, none with number {index}")
        start = index * self.length
        window = self.characters_C[start : start + self.length + 1]
        return window[:-1], window[1:]


def split_windows(characters_C: Tensor, length: int) -> tuple[Windows, Windows]:
    """Windows of ``length`` characters, to train on and to test with."""
    cut = round((1 - TEST_SHARE) * len(characters_C))
    return Windows(characters_C[:cut], length), Windows(characters_C[cut:], length)


def load_role(role: str) -> Tensor:
    """Everything that a role says: each character's place in ``ALPHABET``, int64, shape (C,).

    Raises:
        ConfigError: there is no such role.
    """
    if role not in ROLES:
        raise ConfigError(f"there is no role {role!r}", hint=f"choose one of {', '.join(ROLES)}")
    return encode(resources.files(__package__).joinpath(f"{role}.txt").read_text(encoding="ascii"))


def encode(text: str) -> Tensor:
    """Each character's place in ``ALPHABET``, int64, shape (C,); what is not in it is left out."""
    place = {character: index for index, character in enumerate(ALPHABET)}
    return torch.tensor([place[character] for character in text if character in place])
