"""The seed under which task code splits its data, so that every call in every process gets the same split."""

from __future__ import annotations

import hashlib
import random
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any, Generic, TypeVar

import numpy as np

from .imports import watch_imports
from .secret_splits import get_split_secret, secret_splits, wrap_splitter

T = TypeVar("T")

# A constant, because a module is imported before any run exists, and a run may continue from another run's model.
SPLIT_SEED = 0
_MT_WORDS = 624  # in the state of a Mersenne Twister
GENERATOR_LOCK = threading.RLock()  # held by whoever has seeded the global generators


@contextmanager
def split_seed() -> Iterator[None]:
    """Seed the global generators of PyTorch, NumPy and Python for the block, always alike, and restore them afterwards.

    An unseeded ``random_split`` or ``train_test_split`` then gives the same split in every round and after a restart.
    foedus does this while it imports a task and calls its data functions. Use it where other code splits data::

        def train(arrays, job):
            with foedus.split_seed():
                x, _, y, _ = train_test_split(*load())

    The seed is public, so draw nothing in the block that must stay secret. At a site, these two functions also use a
    secret of the site, and meet the sizes of the parts only on average. ``split_records`` gives the same split
    everywhere.
    """
    with _seeded(SPLIT_SEED):
        yield


def reseed() -> None:
    """Return the generators to their state at the start of the enclosing ``split_seed``."""
    random.seed(SPLIT_SEED)
    np.random.seed(SPLIT_SEED)
    generator = _find_torch_generator()
    if generator is not None:
        generator.manual_seed(SPLIT_SEED)


@dataclass(frozen=True, slots=True)
class SeededData(Generic[T]):
    """A data function that is called under ``split_seed``, or under a site's secret seed if ``is_shuffle`` says so."""

    function: Callable[[], T]
    is_shuffle: Callable[[], bool] | None = field(default=None, repr=False, compare=False)

    def __call__(self) -> T:
        secret = get_split_secret()
        if not secret or self.is_shuffle is None:
            with split_seed():
                return self.function()
        data, is_random = call_and_watch(self.function, SPLIT_SEED)
        if not is_random or not self.is_shuffle():
            return data
        del data  # it may be large
        with _seeded(SPLIT_SEED):
            _seed_secretly(secret)
            return self.function()


def seed_data(function: Callable[[], T], is_shuffle: Callable[[], bool] | None = None) -> SeededData[T]:
    """Return a data function that always draws the same random numbers."""
    return function if isinstance(function, SeededData) else SeededData(function, is_shuffle)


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
    if before is None and not get_split_secret():
        return data
    del data  # it may be large
    if before is None:
        return seed_data(training)()
    varied, _ = call_and_watch(training, seed)
    # A data function may hide its draws by seeding again, or leave the held-out part in a variable.
    return varied if digest_held_out(seed) == before and not overlaps(varied) else seed_data(training)()


def call_and_watch(function: Callable[[], T], seed: int, *, counts_replaced: bool = True) -> tuple[T, bool]:
    """Call a data function under ``seed``. Also return whether it drew from a global generator.

    Without ``counts_replaced``, that is False if a split function has used the site's secret.
    """
    with _seeded(seed) as replaced:
        before = _read_states()
        data = seed_data(function).function()
        if replaced and not counts_replaced:
            return data, False
        return data, _read_states() != before


@contextmanager
def _seeded(seed: int) -> Iterator[list[str]]:
    with GENERATOR_LOCK, ExitStack() as restore:

        def seed_torch() -> None:
            generator = sys.modules["torch"].default_generator
            restore.callback(generator.set_state, generator.get_state())
            generator.manual_seed(seed)

        def on_import(name: str) -> None:
            if name == "torch":  # a task that does not use torch must not pay for importing it
                seed_torch()
            wrap_splitter(name)

        restore.callback(random.setstate, random.getstate())
        restore.callback(np.random.set_state, np.random.get_state())
        random.seed(seed)
        np.random.seed(seed % (1 << 32))
        if _find_torch_generator() is not None:
            seed_torch()
        with watch_imports(on_import), secret_splits() as replaced:
            yield replaced


def _seed_secretly(secret: bytes) -> None:
    """Fill the generators' whole states. Their integer seeds have only 32 bits, all of which could be tried."""
    words = np.frombuffer(hashlib.shake_256(b"seed" + secret).digest(3 * 4 * _MT_WORDS), "<u4").reshape(3, -1)
    random.seed(words[0].tobytes())
    np.random.seed(words[1])
    generator = _find_torch_generator()
    if generator is not None:
        state = generator.get_state()  # three 64-bit fields precede the words, which have 64 bits each
        state.numpy()[24 : 24 + 8 * _MT_WORDS].view(np.uint64)[:] = words[2]
        generator.set_state(state)


def _find_torch_generator() -> Any:
    return getattr(sys.modules.get("torch"), "default_generator", None)


def _read_states() -> tuple[object, ...]:
    generator, (_, keys, *rest) = _find_torch_generator(), np.random.get_state(legacy=True)
    return random.getstate(), np.asarray(keys).tobytes(), rest, generator and generator.get_state().numpy().tobytes()
