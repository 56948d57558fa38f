"""Reproduce the secret splits of release 0.4.0 at a site that has used them. See ``client_sdk/data/splits.py``.

The split functions of PyTorch, scikit-learn and Hugging Face Datasets assign each record by a secret draw of its own.
Data functions that cut their own shuffle run under a secret seed, and private releases use a random subset of each set
("thinning"). Every draw is a stored format: changing one would move trained records into a site's held-out set.
"""

from __future__ import annotations

import hashlib
import logging
import random
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import wraps
from inspect import signature
from types import ModuleType
from typing import Any, TypeVar

import numpy as np

from ...core.logs import log_event
from ...core.parameters import current_parameters, to_json
from ...errors import ConfigError
from ..config.data_rules import DataNotes
from ..task import no_check
from .held_out.secret import get_split_secret
from .held_out.seed import SPLIT_SEED, call_and_watch, find_torch_generator, seed_data, split_seed
from .people.contents import UNKNOWN, Digests, hash_examples, list_raw_records
from .people.identifiers import Indices, People, list_singly, select_people

log = logging.getLogger(__name__)

T = TypeVar("T")

MAX_OVERFLOW = 1e-11  # the probability that a set has fewer records than were drawn for it
_MIN_KEPT = 2 / 3  # of the training records
_MAX_SEEDS = 5  # two small held-out sets may share no record by chance
_LARGE_SET = 200
_MT_WORDS = 624  # in the state of a Mersenne Twister
_SHARE_STEPS = 20  # shares are taken for multiples of 5% where possible, so that they stay the same as a table grows
_HINT = (
    "split a new task's data with foedus.split_records; 'foedus ledger recover --splits public' ends the secret splits "
    "of all tasks, but moves trained records into their held-out sets"
)

_block: ContextVar[_SeededBlock] = ContextVar("foedus_replaced_splits")
_wrapped: set[str] = set()
_positional: set[str] = set()  # the functions that have split by position, and have not been reported
_facts: dict[bytes, list[str]] = {}  # by secret


@dataclass(slots=True)
class _SeededBlock:
    """The seeds with which a block of task code began, and whether the secret has replaced a split in it."""

    seeds: dict[str, int | None]
    has_replaced: bool = False


def describe_legacy_splits() -> DataNotes:
    """Return what the secret has changed in this process. Call the task's data functions first."""
    facts = _facts.get(get_split_secret())
    if not facts:
        return DataNotes()
    return DataNotes(facts=(*facts, f"To avoid this, {_HINT}."))


def _is_new(fact: str) -> bool:
    """Keep a fact for ``describe_legacy_splits``, and return whether it has yet to be logged."""
    facts = _facts.setdefault(get_split_secret(), [])
    if fact in facts:
        return False
    facts.append(fact)
    return True


@contextmanager
def secret_splits() -> Iterator[None]:
    """Make the split functions use the site's secret within the block. The global generators must be seeded."""
    for module in _SPLITTERS:
        wrap_splitter(module)
    token = _block.set(_SeededBlock(_read_seeds()))
    try:
        yield
    finally:
        _block.reset(token)


def wrap_splitter(module_name: str) -> None:
    """Wrap the split function of a module that has been imported, if it has one and the site has a secret."""
    if module_name not in _SPLITTERS or module_name in _wrapped or not get_split_secret():
        return
    owner_name, name, divide = _SPLITTERS[module_name]
    owner = sys.modules.get(module_name)
    if owner_name:
        owner = getattr(owner, owner_name, None)
    original = getattr(owner, name, None)
    if original is None:  # the module is not imported yet
        return

    @wraps(original)
    def split(*args: Any, **kwargs: Any) -> Any:
        if _block.get(None) is None or not get_split_secret():
            return original(*args, **kwargs)
        return divide(original, *args, **kwargs)

    _wrapped.add(module_name)
    setattr(owner, name, split)
    for module in list(sys.modules.values()):  # those that have run "from … import …" already
        if type(module) is ModuleType and vars(module).get(name) is original:
            setattr(module, name, split)


def warn_of_positional_splits() -> None:
    """Log the split functions that the site's secret could not be applied to."""
    while _positional:
        log_event(
            log,
            "split_by_position",
            logging.WARNING,
            reason=f"{_positional.pop()} has split records by position, so one record can move others between the "
            "sets; ε covers the training set as the task returns it, but not the table before the split",
            hint="split with foedus.split_records",
        )


def _divide_torch(original: Any, *args: Any, **kwargs: Any) -> Any:
    generator, state = sys.modules["torch"].default_generator, _read_torch_state()
    given = signature(original).bind(*args, **kwargs).arguments
    parts = original(*args, **kwargs)
    if not _applies("random_split", "PyTorch", is_seeded=given.get("generator", generator) not in (generator, None)):
        return parts
    for part, indices in zip(parts, _deal(len(given["dataset"]), list(map(len, parts)), state), strict=True):
        part.indices = indices.tolist()
    return parts


def _divide_sklearn(original: Any, *arrays: Any, **options: Any) -> Any:
    state = _read_numpy_state()
    is_seeded = options.get("random_state") is not None or not options.get("shuffle", True)
    if not _applies("train_test_split", "NumPy", options.get("stratify"), is_seeded=is_seeded):
        return original(*arrays, **options)
    parts = original(*arrays, **options | {"stratify": None})  # an earlier split may have left one record of a class
    utils = sys.modules["sklearn.utils"]
    dealt = _deal(_count_rows(arrays[0]), list(map(_count_rows, parts[:2])), state)
    return [utils._safe_indexing(array, indices) for array in utils.indexable(*arrays) for indices in dealt]


def _divide_datasets(original: Any, rows: Any, *args: Any, **kwargs: Any) -> Any:
    state = _read_numpy_state()
    given = signature(original).bind(rows, *args, **kwargs).arguments
    del given["self"]
    is_seeded = given.get("seed") is not None or given.get("generator") is not None or not given.get("shuffle", True)
    if not _applies("train_test_split", "NumPy", given.get("stratify_by_column"), is_seeded=is_seeded) or not len(rows):
        return original(rows, *args, **kwargs)
    parts = original(rows, **given | {"stratify_by_column": None})
    training, test = _deal(len(rows), [len(parts["train"]), len(parts["test"])], state)
    return type(parts)(train=rows.select(training), test=rows.select(test))


_SPLITTERS: dict[str, tuple[str, str, Callable[..., Any]]] = {  # by module: the class, the function, its replacement
    "torch.utils.data.dataset": ("", "random_split", _divide_torch),
    "sklearn.model_selection._split": ("", "train_test_split", _divide_sklearn),
    "datasets.arrow_dataset": ("Dataset", "train_test_split", _divide_datasets),
}


def _applies(function: str, library: str, stratify: object = None, *, is_seeded: bool) -> bool:
    """Return whether to replace a split. One with its own seed stays, since other programs may reproduce it."""
    if is_seeded:
        _positional.add(function)
        return False
    block = _block.get()
    block.has_replaced = True
    fact = (
        f"This site keeps the secret splits of release 0.4.0: {function} meets its sizes only on average, and no "
        "global seed reproduces its parts in another program."
    )
    if _is_new(fact):
        log_event(log, "split_by_secret", logging.WARNING, reason=fact, hint=_HINT)
    if _read_seeds()[library] not in (block.seeds[library], None):
        fact = (
            f"The site's secret overrides the program's own {library} seed in {function}, so the site trains on "
            "records that the program sets aside elsewhere. Do not use those as a test set."
        )
        if _is_new(fact):
            log_event(log, "split_overridden", logging.WARNING, reason=fact, hint=_HINT)
    if stratify is not None:
        fact = f"The site's secret overrides stratify in {function}, so a part may lack a class."
        if _is_new(fact):
            log_event(log, "split_overridden", logging.WARNING, reason=fact, hint=_HINT)
    return True


def _read_seeds() -> dict[str, int | None]:
    """Return the seed of each global generator. NumPy's state shows it only until the first draw."""
    seeds: dict[str, int | None] = {"PyTorch": SPLIT_SEED, "NumPy": None}
    generator = find_torch_generator()
    if generator is not None:
        seeds["PyTorch"] = generator.initial_seed()
    _, words, *_ = np.random.get_state(legacy=True)
    _, fresh, *_ = np.random.RandomState(int(words[0])).get_state(legacy=True)
    if np.array_equal(words, fresh):
        seeds["NumPy"] = int(words[0])
    return seeds


def _deal(count: int, sizes: Sequence[int], state: bytes) -> list[Indices]:
    """Divide ``count`` positions into shuffled parts of about ``sizes``. Appending positions moves no earlier one.

    ``state`` is that of the generator before the call, so two calls agree whenever the original ones would.
    """
    stream = hashlib.shake_256(get_split_secret() + state).digest(8 * count)
    draws = np.frombuffer(stream, "<u8") / 2.0**64
    order = np.argsort(draws, kind="stable")
    ends = np.cumsum(sizes)
    bounds = [_find_share(int(end), count) for end in ends]
    parts = np.split(order, np.searchsorted(draws[order], bounds))[: len(sizes)]
    if any(size and not len(part) for size, part in zip(sizes, parts, strict=True)):
        return np.split(order, ends)[: len(sizes)]  # this takes a part of a few records; an empty one would be useless
    return parts


def _find_share(size: int, count: int) -> float:
    share = size / max(1, count)
    rounded = round(share * _SHARE_STEPS) / _SHARE_STEPS
    if 0 < rounded < 1 and abs(rounded - share) * count <= 1.001:
        return rounded
    return share


def _count_rows(array: Any) -> int:
    if hasattr(array, "shape"):  # a sparse matrix has no length
        return int(array.shape[0])
    return len(array)


def _read_torch_state() -> bytes:
    return bytes(sys.modules["torch"].default_generator.get_state().numpy().tobytes())


def _read_numpy_state() -> bytes:
    _, keys, position, *_ = np.random.get_state(legacy=True)
    return np.asarray(keys).tobytes() + str(position).encode()


def call_secretly(function: Callable[[], T], is_shuffle: ShuffleCheck) -> T:
    """Call a data function under the secret seed if it splits by a shuffle, and otherwise under the public one."""
    data, is_random = call_and_watch(function, SPLIT_SEED)
    if not is_random or not is_shuffle():
        return data
    del data  # it may be large
    with split_seed():
        _seed_secretly(get_split_secret())
        return function()


def _seed_secretly(secret: bytes) -> None:
    """Fill the generators' whole states. Their integer seeds have only 32 bits, all of which could be tried."""
    words = np.frombuffer(hashlib.shake_256(b"seed" + secret).digest(3 * 4 * _MT_WORDS), "<u4").reshape(3, -1)
    random.seed(words[0].tobytes())
    np.random.seed(words[1])
    generator = find_torch_generator()
    if generator is not None:
        state = generator.get_state()  # three 64-bit fields precede the words, which have 64 bits each
        state.numpy()[24 : 24 + 8 * _MT_WORDS].view(np.uint64)[:] = words[2]
        generator.set_state(state)


@dataclass(frozen=True, slots=True, eq=False)
class ShuffleCheck:
    """Finds out, once for each site and set of parameters, whether two data functions split by a shuffle.

    Other draws keep the public seed, because all sites may need the same ones.
    """

    training: Callable[[], Any]
    held_out: Callable[[], Any]
    list_records: Callable[[Any], Any]
    _found: dict[tuple[bytes, str], bool] = field(default_factory=dict, repr=False)

    @property
    def has_found(self) -> bool:
        """Whether an earlier call has found a shuffle."""
        return self._found.get(_get_key(), False)

    def __call__(self) -> bool:
        """Return whether other seeds hold out some of the same records, but not all. Every process finds the same."""
        key = _get_key()
        if key not in self._found:
            self._found[key] = False
            with suppress(Exception):  # the task's code may raise anything, which its own job then reports
                self._found[key] = self._compare()
            if self._found[key]:
                fact = (
                    "This site keeps the secret splits of release 0.4.0: the task's own shuffle runs under a secret "
                    "seed, and private releases leave some records out."
                )
                if _is_new(fact):
                    log_event(log, "split_by_shuffle", logging.WARNING, reason=fact, hint=_HINT)
        return self._found[key]

    def _compare(self) -> bool:
        if hasattr(self.training, "is_shuffle") and not self.training.is_shuffle():
            return False  # test_data was replaced later, and must follow the seed of the training set

        def read_held_out() -> tuple[Any, bool]:
            return seed_data(self.held_out).function(), _block.get().has_replaced

        draws: list[Digests] = []
        for seed in range(SPLIT_SEED, SPLIT_SEED + _MAX_SEEDS):
            (held_out, has_replaced), is_random = call_and_watch(read_held_out, seed)
            if has_replaced or not is_random:
                return False
            examples = self.list_records(held_out)
            digests = np.unique(hash_examples(list_raw_records(examples) or examples, no_check))
            digests = digests[digests != UNKNOWN]
            if any(_overlap_partly(digests, earlier) for earlier in draws):
                return call_and_watch(self.training, SPLIT_SEED)[1]
            draws.append(digests)
            if seed > SPLIT_SEED and len(digests) >= _LARGE_SET:
                break
        return False


def _overlap_partly(first: Digests, second: Digests) -> bool:
    return 0 < len(np.intersect1d(first, second)) < len(first)


def thin_units(task: Any, examples: Any, group: Callable[[Any], People | None], *, held_out: bool) -> People | None:
    """Return ``group(examples)`` for one set of a ``TorchTask``, thinned if the set comes from a secret shuffle."""
    warn_of_positional_splits()
    units = group(examples)
    function = task.test_data if held_out else task.train_data
    if not hasattr(function, "is_shuffle") or not function.is_shuffle.has_found:
        return units
    other = task.open_records(held_out=not held_out)
    if other is None:  # a stream
        return units
    sizes = len(units or examples), len(group(other) or other)
    if held_out:
        kept = thin_sets(*reversed(sizes))[1]
    else:
        require_enough_left(*sizes)
        kept = thin_sets(*sizes)[0]
    return select_people(units or list_singly(len(examples)), kept)


def require_enough_left(num_training: int, num_held_out: int) -> None:
    """Raise ConfigError if thinning would cost the training set so many records that the model suffers."""
    total = num_training + num_held_out
    if total * find_rate(num_training, total) < _MIN_KEPT * num_training:
        raise ConfigError(
            "the task splits its records by its own shuffle, and the site has too few to make that private", hint=_HINT
        )


def thin_sets(num_training: int, num_held_out: int) -> tuple[Indices, Indices]:
    """Return the positions of the records that private releases may use in each set of a secret shuffle."""
    total, secret = num_training + num_held_out, get_split_secret()
    draws = np.frombuffer(hashlib.shake_256(b"thinning" + secret).digest(16 * total), "<u8") / 2.0**64
    choices, ranks = draws[:total], draws[total:]
    counts = (
        np.count_nonzero(choices < find_rate(num_training, total)),
        np.count_nonzero(1 - choices < find_rate(num_held_out, total)),
    )
    training, held_out = (
        np.sort(np.argsort(own)[:count]) for own, count in zip(np.split(ranks, [num_training]), counts, strict=True)
    )
    return training, held_out


def find_rate(size: int, total: int) -> float:
    """Return the largest rate at which a binomial count exceeds ``size`` with probability ``MAX_OVERFLOW``."""
    from scipy.special import betaincinv

    if size == total:
        return 1.0
    return float(betaincinv(size + 1, total - size, MAX_OVERFLOW))


def _get_key() -> tuple[bytes, str]:
    return get_split_secret(), to_json(current_parameters())
