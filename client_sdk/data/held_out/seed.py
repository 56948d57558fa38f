"""The seed under which task code splits its data, so that every call in every process gets the same split."""

from __future__ import annotations

import random
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any, Generic, TypeVar

import numpy as np

from ...storage.source.import_watch import watch_imports
from ...training.generators import GENERATOR_LOCK
from .keyed_splits import KeyedSplit, watch_splits

T = TypeVar("T")

# A constant, because a module is imported before any run exists, and a run may continue from another run's model.
SPLIT_SEED = 0


@contextmanager
def split_seed() -> Iterator[None]:
    """Seed the global generators of PyTorch, NumPy and Python for the block, always alike, and restore them afterwards.

    An unseeded ``random_split`` or ``train_test_split`` then gives the same split in every round and after a restart.
    foedus does this while it imports a task and calls its data functions. Use it where other code splits data::

        def train(arrays, job):
            with foedus.split_seed():
                x, _, y, _ = train_test_split(*load())

    The seed is public, so draw nothing in the block that must stay secret. Prefer ``split_records``, which also keeps
    each record in its set when the data changes.
    """
    with _seeded(SPLIT_SEED):
        yield


def reseed() -> None:
    """Return the generators to their state at the start of the enclosing ``split_seed``."""
    random.seed(SPLIT_SEED)
    np.random.seed(SPLIT_SEED)
    generator = find_torch_generator()
    if generator is not None:
        generator.manual_seed(SPLIT_SEED)


@dataclass(frozen=True, slots=True)
class SeededData(Generic[T]):
    """A data function that is called under ``split_seed``. ``splits`` has its latest splits by a key."""

    function: Callable[[], T]
    splits: list[KeyedSplit] = field(default_factory=list, repr=False, compare=False)

    def __call__(self) -> T:
        with split_seed(), watch_splits(self.splits):
            return self.function()


def seed_data(function: Callable[[], T]) -> SeededData[T]:
    """Return a data function that always draws the same random numbers."""
    return function if isinstance(function, SeededData) else SeededData(function)


def draw_training_set(
    training: Callable[[], T],
    held_out: Callable[[], Any],
    digest: Callable[[Any], str],
    overlaps: Callable[[T], bool],
    seed: int,
) -> T:
    """Return the training set of a round whose seed is ``seed``.

    If only the training set is random, its draws are augmentation or subsampling rather than a split, so they follow
    the round's seed. ``digest`` returns a value that is equal for equal held-out sets, and ``overlaps`` whether a
    training set has held-out records.
    """
    data, is_random = call_and_watch(training, SPLIT_SEED)
    if not is_random:
        return data

    def digest_held_out(seed: int) -> str | None:
        with suppress(Exception), split_seed():  # the evaluation reports an error; training needs no held-out set
            other, is_split = call_and_watch(held_out, seed)
            return None if is_split else digest(other)
        return None

    before = digest_held_out(SPLIT_SEED)
    if before is None:
        return data
    del data  # it may be large
    varied, _ = call_and_watch(training, seed)
    # A data function may hide its draws by seeding again, or leave the held-out part in a variable.
    return varied if digest_held_out(seed) == before and not overlaps(varied) else seed_data(training)()


def call_and_watch(function: Callable[[], T], seed: int) -> tuple[T, bool]:
    """Call a data function under ``seed``. Also return whether it drew from a global generator."""
    seeded = seed_data(function)
    with _seeded(seed), watch_splits(seeded.splits):
        before = _read_states()
        data = seeded.function()
        return data, _read_states() != before


@contextmanager
def _seeded(seed: int) -> Iterator[None]:
    with GENERATOR_LOCK, ExitStack() as restore:

        def seed_torch() -> None:
            generator = sys.modules["torch"].default_generator
            restore.callback(generator.set_state, generator.get_state())
            generator.manual_seed(seed)

        def on_import(name: str) -> None:
            if name == "torch":  # a task that does not use torch must not pay for importing it
                seed_torch()

        restore.callback(random.setstate, random.getstate())
        restore.callback(np.random.set_state, np.random.get_state())
        random.seed(seed)
        np.random.seed(seed % (1 << 32))
        if find_torch_generator() is not None:
            seed_torch()
        restore.enter_context(watch_imports(on_import))
        yield


def find_torch_generator() -> Any:
    """Return PyTorch's global generator, or None if PyTorch is not imported."""
    return getattr(sys.modules.get("torch"), "default_generator", None)


def _read_states() -> tuple[object, ...]:
    generator, (_, keys, *rest) = find_torch_generator(), np.random.get_state(legacy=True)
    return random.getstate(), np.asarray(keys).tobytes(), rest, generator and generator.get_state().numpy().tobytes()
