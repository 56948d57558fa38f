"""Seeding of the global random generators without disturbing the host application."""

from __future__ import annotations

import hashlib
import random
from collections.abc import Hashable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

from .generators import GENERATOR_LOCK

_TWISTER = slice(24, 24 + 624 * 8)  # the Mersenne Twister's words in the state of a CPU generator


@contextmanager
def isolated_randomness(seed: int, device: torch.device) -> Iterator[None]:
    """Seed torch, numpy and ``random`` for the block, and restore their states afterwards.

    The generators are global, so a lock serialises these blocks. Results are not reproducible if another thread draws
    from the generators meanwhile.
    """
    devices = [device] if device.type == "cuda" else []
    with GENERATOR_LOCK:
        python_state, numpy_state = random.getstate(), np.random.get_state()
        try:
            with torch.random.fork_rng(devices=devices):
                seed_everything(seed, device)
                yield
        finally:
            random.setstate(python_state)
            np.random.set_state(numpy_state)


def random_state() -> dict[str, Any]:
    """Return the RNG states of torch (CPU and current CUDA device), numpy and ``random``."""
    algorithm, keys, position, has_gauss, gauss = np.random.get_state(legacy=True)
    return {
        "torch": torch.get_rng_state(),
        "cuda": torch.cuda.get_rng_state() if torch.cuda.is_available() else None,
        "numpy": (algorithm, torch.from_numpy(np.asarray(keys, np.int64)), position, has_gauss, gauss),
        "python": random.getstate(),
    }


def set_random_state(state: Mapping[str, Any]) -> None:
    """Restore the states returned by ``random_state``."""
    torch.set_rng_state(state["torch"])
    if state["cuda"] is not None and torch.cuda.is_available():
        torch.cuda.set_rng_state(state["cuda"])
    algorithm, keys, *rest = state["numpy"]
    np.random.set_state((algorithm, keys.numpy().astype(np.uint32), *rest))
    random.setstate(state["python"])


@dataclass(frozen=True, slots=True)
class HostRandomState:
    """The state of the global CPU generators of torch, numpy and ``random``, which can move between processes."""

    torch_state: bytes
    numpy_state: tuple[Any, ...]
    python_state: tuple[Any, ...]

    @staticmethod
    def capture() -> HostRandomState:
        """Copy the current state."""
        algorithm, keys, *rest = np.random.get_state(legacy=True)
        numpy_state = (algorithm, np.asarray(keys, np.uint32).tobytes(), *rest)
        return HostRandomState(torch.get_rng_state().numpy().tobytes(), numpy_state, random.getstate())

    def restore(self) -> None:
        """Make this the current state."""
        torch.set_rng_state(torch.frombuffer(bytearray(self.torch_state), dtype=torch.uint8))
        algorithm, keys, *rest = self.numpy_state
        np.random.set_state((algorithm, np.frombuffer(keys, np.uint32).tolist(), *rest))  # an array is slower here
        random.setstate(self.python_state)


def read_python_generators() -> Hashable:
    """Return a value that changes with every draw from ``random`` or ``numpy.random``."""
    _, keys, *position = np.random.get_state(legacy=True)
    return random.getstate(), np.asarray(keys).tobytes(), *position


def read_generators() -> Hashable:
    """Return a value that changes with every draw from a global generator, on any device."""
    states = (generator.get_state() for generator in (torch.default_generator, *torch.cuda.default_generators))
    return read_python_generators(), *(state.numpy().tobytes() for state in states)


def seed_everything(seed: int, device: torch.device) -> None:
    """Seed torch, numpy and ``random``. A seed wider than 64 bits is used in full, as in ``seed_torch``."""
    seed_torch(seed, device)
    random.seed(seed)
    np.random.seed(np.frombuffer(_expand(seed, 32), np.uint32) if seed >= 1 << 64 else seed % (1 << 32))


def seed_torch(seed: int, device: torch.device) -> None:
    """Seed torch on the CPU and on ``device``, and on no other device.

    The CPU generator uses only 32 bits of a seed, too few for a secret. A seed wider than 64 bits fills its state.
    """
    torch.default_generator.manual_seed(seed % (1 << 64))
    if seed >= 1 << 64:
        state = torch.get_rng_state()
        state.numpy()[_TWISTER] = np.frombuffer(_expand(seed, _TWISTER.stop - _TWISTER.start), np.uint8)
        torch.set_rng_state(state)
    if device.type == "cuda":
        with torch.cuda.device(device):
            torch.cuda.manual_seed(seed % (1 << 64))


def _expand(seed: int, size: int) -> bytes:
    return hashlib.shake_256(str(seed).encode()).digest(size)
