"""Cached state of a ``TorchTask``."""

from __future__ import annotations

from dataclasses import dataclass, field

from ...core.class_names import Names
from ...models.base_state import BaseState
from ...models.layout import Layout
from ..data.people.cache import PeopleCache
from ..data.people.copies import CopyFinder
from ..dpsgd.encoder_cache.store import OutputStore
from ..training.class_numbering import DeclaredNames, StoredNames


@dataclass(frozen=True, slots=True)
class ModuleSummary:
    """The properties that all builds of a task's module share."""

    layout: Layout
    classes: DeclaredNames
    base_state: BaseState


@dataclass(slots=True)
class TaskCache:
    """The mutable state of a task, whose own fields are frozen."""

    encoder_outputs: OutputStore
    run: str = ""  # of the latest round of DP-SGD
    module: ModuleSummary | None = None
    find_copies: CopyFinder = field(default_factory=CopyFinder)
    people: PeopleCache = field(default_factory=PeopleCache)
    traced_targets: dict[tuple[Names, StoredNames], StoredNames] = field(default_factory=dict)
    observed_structures: dict[str, str] = field(default_factory=dict)  # by the plan's parameters
