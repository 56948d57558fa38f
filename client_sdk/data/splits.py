"""The choice between a task's own splits and the secret ones, which only a site with a split secret uses."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import Any, TypeVar

from ..config.data_rules import DataNotes
from ..storage.source.import_watch import watch_imports
from . import compat as secret_splits
from .held_out.secret import get_split_secret as get_split_secret
from .held_out.secret import set_split_secret as set_split_secret
from .held_out.secret import use_split_secret as use_split_secret
from .held_out.seed import SEEDED_CONTEXTS, SeededData
from .people.identifiers import People

T = TypeVar("T")


def site_splits() -> AbstractContextManager[None]:
    """Return the context for task code that may split data. The global generators must be seeded."""
    return secret_splits.secret_splits() if get_split_secret() else nullcontext()


def _watch_splitters() -> AbstractContextManager[None]:
    return watch_imports(secret_splits.wrap_splitter) if get_split_secret() else nullcontext()


SEEDED_CONTEXTS.extend([site_splits, _watch_splitters])


def seed_sets(
    training: Callable[[], Any], held_out: Callable[[], Any], list_records: Callable[[Any], Any]
) -> list[SeededData[Any]]:
    """Apply ``seed_data`` to a task's two data functions. A task may be built before its site is known."""
    shuffle = secret_splits.ShuffleCheck(training, held_out, list_records)
    return [one if isinstance(one, SeededData) else _SiteData(one, shuffle) for one in (training, held_out)]


@dataclass(frozen=True, slots=True)
class _SiteData(SeededData[T]):
    is_shuffle: secret_splits.ShuffleCheck = field(repr=False, compare=False)

    @property
    def has_public_seed(self) -> bool:
        return not get_split_secret()

    def __call__(self) -> T:
        if self.has_public_seed:
            return SeededData.__call__(self)
        return secret_splits.call_secretly(self.function, self.is_shuffle)


def select_units(task: Any, examples: Any, group: Callable[[Any], People | None], *, held_out: bool) -> People | None:
    """Return the privacy units of one set of a ``TorchTask`` that private releases may use."""
    if not get_split_secret():
        return group(examples)
    return secret_splits.thin_units(task, examples, group, held_out=held_out)


def describe_splits() -> DataNotes:
    """Return how the site has changed a task's splits. Call the task's data functions first."""
    return secret_splits.describe_legacy_splits() if get_split_secret() else DataNotes()
