"""The seed under which task code splits its data, so that every call in every process gets the same split."""

from __future__ import annotations

import random
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Generic, TypeVar, cast

import numpy as np

from ...task_source.import_watch import watch_imports
from ...training.generators import GENERATOR_LOCK
from ..cache import DataScope, call_once, discard_result, get_data_scope, read_data_once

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


@dataclass(eq=False)
class SeededData(Generic[T]):
    """A data function that is called under ``split_seed``, and only once in a ``DataScope``.

    Attributes:
        per_run: Keep the result for all rounds of a run.
        varies: The last run that has tested whether the function's draws may follow the round's seed, and the answer.
    """

    function: Callable[[], T]
    per_run: bool = False
    varies: tuple[str, bool] = field(default=("", False), repr=False)

    def __call__(self) -> T:
        return self.call_and_watch(SPLIT_SEED)[0]

    def call_and_watch(self, seed: int) -> tuple[T, bool]:
        """Return the result under ``seed``, and whether the function drew from a global generator."""
        result = call_once(self, partial(self._run, seed), seed, per_run=self.per_run)
        with suppress(Exception):  # a stream has no length
            if self.per_run and not len(cast("Any", result[0])):  # its files may not have arrived yet
                discard_result(self)
        if _is_stream(result[0]):
            discard_result(self)
        return result

    def _run(self, seed: int) -> tuple[T, bool]:
        with _seeded(seed):
            before = _read_states()
            data = self.function()
            return data, _read_states() != before


def _is_stream(data: object) -> bool:
    """Return whether one pass may exhaust the data. It does not import torch, which array tasks do not need."""
    kinds = (*type(data).__mro__, *type(getattr(data, "dataset", None)).__mro__)
    return isinstance(data, Iterator) or any(kind.__name__ == "IterableDataset" for kind in kinds)


def seed_data(function: Callable[[], T], *, per_run: bool | None = None) -> SeededData[T]:
    """Return a data function that always draws the same random numbers."""
    if not isinstance(function, SeededData):
        return SeededData(function, bool(per_run))
    return function if per_run in (None, function.per_run) else replace(function, per_run=bool(per_run))


def draw_training_set(
    training: SeededData[T],
    held_out: SeededData[Any],
    digest: Callable[[Any], str],
    overlaps: Callable[[T], bool],
    seed: int,
) -> T:
    """Return the training set of a round whose seed is ``seed``.

    If only the training set is random, its draws are augmentation or subsampling rather than a split, so they follow
    the round's seed. A run tests that once, with further calls. ``digest`` returns a value that is equal for equal
    held-out sets, and ``overlaps`` whether a training set has held-out records.
    """

    def digest_held_out(seed: int) -> str | None:
        with suppress(Exception), split_seed():  # the evaluation reports an error; training needs no held-out set
            other, is_split = held_out.call_and_watch(seed)
            return None if is_split else digest(other)
        return None

    def test_variation() -> bool:
        if training.per_run or not training.call_and_watch(SPLIT_SEED)[1]:
            return False
        before = digest_held_out(SPLIT_SEED)
        if before is None:
            return False
        training.call_and_watch(seed)
        # A data function may hide its draws by seeding again, or leave the held-out part in a variable.
        return digest_held_out(seed) == before

    with read_data_once():
        run = cast("DataScope", get_data_scope()).run
        tested, varies = training.varies
        if tested != run:
            varies = test_variation()
        if varies:
            varied, _ = training.call_and_watch(seed)
            varies = not overlaps(varied)
        training.varies = run, varies
        return varied if varies else training()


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
