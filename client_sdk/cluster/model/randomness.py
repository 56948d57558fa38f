"""Random numbers that are the same in every layout: each micro-batch and each block of it has a seed of its own."""

from __future__ import annotations

import hashlib
from typing import Any

import torch
from torch import nn

from ...training.rng import seed_everything, seed_torch


def micro_seed(seed: int, step: int, micro_batch: int, what: str) -> int:
    """The seed of one micro-batch: 63 bits of SHA-256.

    Args:
        seed: the job's.
        step: which optimizer step, from 0.
        micro_batch: which micro-batch of it, from 0.
        what: "data" for the loading of its examples, "model" for what the model draws.
    """
    return _hashed(f"foedus/micro-seed/{seed}/{step}/{micro_batch}/{what}")


def block_seed(seed: int, block: int) -> int:
    """The seed of one block of the model in a micro-batch whose own seed is ``seed``."""
    return _hashed(f"foedus/block-seed/{seed}/{block}") | (seed >> 64 << 64)  # a wide secret seed stays wide


def seed_process(seed: int, device: torch.device) -> None:
    """Seed torch, numpy and ``random``: a rank's process has no other user of them."""
    seed_everything(seed, device)


class BlockRandomness:
    """Seeds torch anew wherever a block of the model begins, so that it draws the same whoever ran the block before.

    Args:
        blocks: the model's blocks that this rank has, in the order in which they are called.
        first: the number of the first of them in the whole model.
        device: where they compute.
    """

    def __init__(self, blocks: tuple[nn.Module, ...], first: int, device: torch.device) -> None:
        self._first, self._device = first, device
        self._seed: int | None = None
        self._next = first
        for block in blocks:
            block.register_forward_pre_hook(self._enter)

    def begin(self, seed: int | None) -> None:
        """A micro-batch begins; with None, nothing is seeded."""
        self._seed, self._next = seed, self._first
        if seed is not None:
            seed_torch(seed, self._device)

    def block(self) -> int:
        """The number of the block that is being run; before any of this rank's, one less than the first."""
        return self._next - 1

    def _enter(self, _block: nn.Module, _args: Any) -> None:
        if self._seed is not None:
            seed_torch(block_seed(self._seed, self._next), self._device)
        self._next += 1


def _hashed(text: str) -> int:
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:8], "big") >> 1
