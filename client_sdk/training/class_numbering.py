"""The comparison of a task's class names with a run's. docs/guides/records.md states the rules."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from ...core.class_names import Names, are_indices, locate_names, validate_names
from ...errors import ConfigError

MATCHED = "matched"  # the site uses the run's numbers
FULL = "full"  # the site names as many classes as the model has outputs, but the run's names do not apply
PARTIAL = "partial"  # the same, but it names fewer
UNKNOWN = "unknown"  # the run has names, and nothing says how the site numbers its classes
CONFLICT = "conflict"  # this one never leaves the site

# The source of a dataset's names.
STATED = "stated"  # the user has set ``renumber_targets`` or ``targets_match_classes``
MAPPING = "mapping"  # ``class_to_idx``
COLUMN = "column"  # a ``ClassLabel``, which ``Dataset.map`` keeps even if it changes the numbers
LIST = "list"  # ``classes``, whose order may mean nothing
ENCODED = "encoded"  # the dataset itself converts its targets to the numbers of the task's declared names

ANSWER = (
    "pass renumber_targets=False to the task if its code already gives the targets the run's numbers, "
    "or renumber_targets=True if they still follow the site's own class names"
)

_WORST_FIRST = (CONFLICT, PARTIAL, UNKNOWN, FULL, MATCHED)


@dataclass(frozen=True, slots=True)
class StoredNames:
    """The class names of a dataset, by number. An unused number has the name "".

    Attributes:
        is_certain: Whether a library or a declaration supplies the names. Only these can name a model's outputs.
        is_consistent: False if the parts of a concatenated dataset have different names.
        is_refuted: True if the names are known not to describe all targets.
        doubt: Why the loss may see other numbers than the names imply, or "" if a proof or a declaration rules it out.
        counts: The number of records of each class, if it is known.
    """

    names: Names
    is_certain: bool = True
    is_consistent: bool = True
    is_refuted: bool = False
    source: str = MAPPING
    doubt: str = ""
    counts: tuple[int, ...] = ()

    @property
    def has_order(self) -> bool:
        """Whether the order of the names is evidence of the numbering."""
        return self.is_certain or not (self.source == LIST or self.is_refuted)


@dataclass(frozen=True, slots=True)
class DeclaredNames:
    """The class names that a task declares without reading its data.

    Attributes:
        names: The task's ``labels``, or else its model's ``id2label``.
        is_explicit: Whether they are the task's ``labels``. An ``id2label`` may be left over from another head.
        num_classes: The number of classes that the model can predict, or 0 if unknown.
        renumber_targets: The task's field of that name.
    """

    names: Names = ()
    is_explicit: bool = False
    num_classes: int = 0
    renumber_targets: bool | None = None


@dataclass(frozen=True, slots=True)
class TaskClasses:
    """All that a task knows of its classes.

    Attributes:
        sets: The names of the training set and of the held-out set, as far as the task has these sets.
        can_renumber: Whether foedus can change the numbers in the task's batches.
    """

    declared: DeclaredNames
    sets: tuple[StoredNames | None, ...] = (None,)
    can_renumber: bool = False


@dataclass(frozen=True, slots=True)
class Numbering:
    """The result of a comparison.

    Attributes:
        table: The run's number for each own one. It is empty if they are equal.
        doubt: The cause of an open question. The other fields are then only a guess.
    """

    status: str = ""
    table: tuple[int, ...] = ()
    doubt: str = ""


def read_classes(task: Any, *, probe: bool = False) -> TaskClasses | None:
    """Return the classes of a task, or of one that it wraps. A comparison needs ``probe`` and ``use_labels``."""
    while task is not None and not hasattr(task, "describe_classes"):
        task = getattr(task, "task", None)
    if task is None:
        return None
    classes: TaskClasses | None = task.describe_classes(probe=probe)
    return classes


def choose_labels(classes: TaskClasses | None) -> Names:
    """Return the class names of a new model, or none if the task cannot name every output."""
    if classes is None:
        return ()
    declared = classes.declared
    if declared.is_explicit:
        return declared.names
    for stored in sorted(filter(None, classes.sets), key=lambda stored: not stored.is_certain):
        if declared.names and (_fits(stored.names, declared.names) or are_indices(stored.names)):
            continue
        if len(stored.names) == declared.num_classes and stored.is_consistent:
            if not stored.is_certain:
                return ()
            return _keep_valid(stored.names)
    return _keep_valid(declared.names)


def apply_declarations(stored: StoredNames | None, declared: DeclaredNames) -> StoredNames | None:
    """Return a dataset's names as far as they apply under the task's ``renumber_targets`` and declared names."""
    if stored is None or stored.source == ENCODED:
        return stored
    if declared.renumber_targets is False:
        return None
    if declared.renumber_targets:
        return StoredNames(stored.names, is_consistent=stored.is_consistent and not stored.is_refuted, source=STATED)
    if stored.source == STATED or not _fits(stored.names, declared.names) or _agrees(stored.names, declared.names):
        return stored
    if declared.is_explicit:
        return replace(stored, is_certain=stored.is_certain and stored.source != COLUMN)
    if stored.source == COLUMN or len(stored.names) == len(declared.names):
        return replace(stored, is_certain=False, source=LIST, doubt="the model's id2label contradicts the dataset")
    return stored


def compare_classes(labels: Names, classes: TaskClasses | None) -> Numbering:
    """Return the worst result among a task's sets, with a table if any of them is renumbered."""
    if classes is None:
        return Numbering(UNKNOWN * bool(labels))
    results = [(stored, compare_set(labels, classes.declared, stored)) for stored in classes.sets]
    if any(result.doubt for _, result in results):
        return Numbering(CONFLICT)
    table = max((result.table for _, result in results), default=())
    if table and not classes.can_renumber:
        return Numbering(CONFLICT)
    for stored, result in results:
        if table and not result.table and (stored is None or result.status == UNKNOWN):
            return Numbering(CONFLICT)  # this set is probably numbered like the other one, but would stay as it is
    statuses = {result.status for _, result in results}
    if MATCHED in statuses:  # a set without names is most likely numbered like the other one
        statuses = {result.status for stored, result in results if stored or result.status != UNKNOWN}
    if FULL in statuses and not classes.declared.is_explicit:
        statuses.discard(PARTIAL)
        if not _are_compatible([stored for stored in classes.sets if stored and stored.source != ENCODED]):
            statuses.add(PARTIAL)
    return Numbering(next((status for status in _WORST_FIRST if status in statuses), ""), table)


def _are_compatible(sets: Sequence[StoredNames]) -> bool:
    """Return whether nothing shows that one set numbers a class differently from the longest list among them."""
    longest = max((stored.names for stored in sets), key=len, default=())
    for stored in sets:
        if stored.is_refuted:
            continue
        if not stored.is_consistent or not _fits(stored.names, longest):
            return False
        if _differs(stored, _match(stored.names, longest).table):
            return False
    return True


def compare_set(labels: Names, declared: DeclaredNames, stored: StoredNames | None) -> Numbering:
    """Compare the numbering of one dataset with the run's ``labels``, which may be empty."""
    if not labels and declared.is_explicit:
        result = compare_set(declared.names, declared, stored)
        if result.status == MATCHED:  # only with the task's own list
            return replace(result, status=FULL)
        return result
    if stored is None or stored.source == ENCODED:
        return _compare_declared(labels, declared)
    result = _compare_stored(labels, declared, stored)
    if not stored.is_refuted:
        return result
    if stored.is_certain and result.table:
        return replace(result, status=CONFLICT, table=())
    if stored.is_certain or result.status not in (CONFLICT, PARTIAL) or _compare_declared(labels, declared).table:
        return result
    return Numbering(UNKNOWN, doubt=stored.doubt) if labels else Numbering()


def _compare_stored(labels: Names, declared: DeclaredNames, stored: StoredNames) -> Numbering:
    if not stored.is_consistent:
        return Numbering(CONFLICT if labels else PARTIAL)
    if not labels:
        return Numbering(_count_names(stored.names, declared))
    by_task = _compare_declared(labels, declared)
    if _fits(stored.names, labels):
        return _compare_order(labels, declared, stored, by_task)
    is_foreign = _is_foreign(stored.names, labels)
    if is_foreign and (are_indices(stored.names) or not stored.is_certain):  # the names say nothing about the targets
        return by_task
    if is_foreign and are_indices(labels):
        return Numbering(_count_names(stored.names, declared) or UNKNOWN)
    if by_task.status == MATCHED and (is_foreign or not declared.is_explicit):
        # The run has this task's own declared names, and the dataset has other words, as under a pretrained head.
        return replace(by_task, status=_count_names(stored.names, declared) or UNKNOWN)
    return Numbering(CONFLICT)


def _compare_order(labels: Names, declared: DeclaredNames, stored: StoredNames, by_task: Numbering) -> Numbering:
    """Compare a dataset whose names are all among the run's. ``by_task`` is the result for the declared names."""
    by_data = _match(stored.names, labels)
    if by_task.table and _agrees(stored.names, declared.names):
        if not stored.is_certain:
            return by_task
        if declared.is_explicit:
            return by_data
    if stored.is_certain:
        return replace(by_data, doubt=stored.doubt) if by_data.table else by_data
    if by_task.table or _differs(stored, by_data.table):
        return Numbering(CONFLICT, doubt=stored.doubt)
    if by_data.table:
        return Numbering(UNKNOWN, doubt=stored.doubt)
    return replace(by_data, doubt=stored.doubt) if stored.is_refuted else by_data


def _differs(stored: StoredNames, table: tuple[int, ...]) -> bool:
    """Return whether it is evidence of another numbering that a dataset's names would need this table."""
    if stored.has_order:
        return bool(table)
    return any(number >= len(stored.names) for number in table[: len(stored.names)])  # it lacks an earlier class


def _compare_declared(labels: Names, declared: DeclaredNames) -> Numbering:
    if not declared.names:
        return Numbering(UNKNOWN * bool(labels))
    if not labels:
        return Numbering(FULL)
    if _agrees(declared.names, labels):
        return Numbering(MATCHED)
    if declared.renumber_targets is False:
        return Numbering(CONFLICT if declared.is_explicit else UNKNOWN)
    if _fits(declared.names, labels):
        result = _match(declared.names, labels)
        if declared.is_explicit or declared.renumber_targets:
            return result
        return replace(result, doubt="the targets need not follow the model's id2label")
    if not _is_foreign(declared.names, labels):
        return Numbering(CONFLICT)
    if not declared.is_explicit or are_indices(declared.names) or are_indices(labels):
        return Numbering(UNKNOWN)
    return Numbering(CONFLICT)


def _count_names(names: Names, declared: DeclaredNames) -> str:
    if len(names) == declared.num_classes:
        return FULL
    if len(names) < declared.num_classes:
        return PARTIAL
    return ""  # the model does not predict these classes


def _locate(own: Names, labels: Names) -> list[int | None]:
    return [position for name, position in zip(own, locate_names(own, labels), strict=True) if name]


def _fits(own: Names, labels: Names) -> bool:
    positions = _locate(own, labels)
    return None not in positions and len(set(positions)) == len(positions) and len(own) <= len(labels)


def _agrees(own: Names, labels: Names) -> bool:
    return _fits(own, labels) and not _match(own, labels).table


def _is_foreign(own: Names, labels: Names) -> bool:
    return all(position is None for position in _locate(own, labels))


def _match(own: Names, labels: Names) -> Numbering:
    """Return the numbering of names that fit. The run's other classes fill the unused numbers."""
    positions: Sequence[int | None] = [*locate_names(own, labels), *[None] * (len(labels) - len(own))]
    if all(position in (None, number) for number, position in enumerate(positions)):
        return Numbering(MATCHED)
    unused = iter(sorted(set(range(len(labels))).difference(positions)))
    return Numbering(MATCHED, tuple(next(unused) if position is None else position for position in positions))


def _keep_valid(names: Names) -> Names:
    try:
        return validate_names(names)
    except ConfigError:  # there are gaps, or too many
        return ()
