"""Sentences about a site's class numbers, for its own pages and log. They name its classes, so they stay here."""

from __future__ import annotations

from ...core.class_names import Names, locate_names
from ..config.data_rules import DataNotes
from ..training.class_numbering import ANSWER, CONFLICT, ENCODED, StoredNames, TaskClasses, compare_classes, compare_set

MAX_CLASSES = 8
MAX_NAME_LENGTH = 40

_KEEP = "if the task's code gives the targets the run's numbers, pass renumber_targets=False to the task"
_NAME_ALL = "list the classes of all sites as labels=[...] in the task"


def describe_numbering(labels: Names, classes: TaskClasses | None) -> DataNotes:
    """Return the classes that get other numbers in a run with ``labels``, and the open questions.

    Without ``labels``, the task's own apply. Read ``classes`` with ``probe=True`` under ``use_labels(labels)``.
    """
    if classes is None:
        return DataNotes()
    declared = classes.declared
    has_conflict = compare_classes(labels, classes).status == CONFLICT
    facts: list[str] = []
    questions: dict[str, str] = {}
    for part, stored in zip(("training", "held-out"), classes.sets, strict=False):
        numbering = compare_set(labels, declared, stored)
        own = stored.names if stored else ()
        changes = _find_changes(own, labels or declared.names)
        is_converted = bool(changes and stored and stored.source == ENCODED)
        changes = changes or _find_changes(declared.names, labels)
        if (numbering.table or is_converted) and not has_conflict:
            records = _describe_records(part, stored, numbering.table)
            facts.append(f"{records} get the run's class numbers: {_join(changes)}.")
        if is_converted and declared.renumber_targets is None and part == "training":
            facts.append(f"huggingface_task reads a ClassLabel column by its names; {_KEEP}.")
        if numbering.doubt:
            listed = f" ({_join(changes)})" if changes else ""
            answer = ANSWER if classes.can_renumber else f"align them yourself; {_KEEP}"
            questions.setdefault(
                numbering.doubt,
                f"The class labels have other numbers in the run{listed}, but {numbering.doubt}. "
                f"Do the targets need renumbering? To answer, {answer}.",
            )
    if has_conflict and not questions:
        return DataNotes(questions=(_explain_conflict(labels or declared.names, classes),))
    return DataNotes(tuple(facts), tuple(questions.values()))


def explain_objection(labels: Names, classes: TaskClasses | None) -> str:
    """Return the cause of a site's objection to a run's class names, and the fix."""
    questions = describe_numbering(labels, classes).questions
    fix = f"To fix this, {_NAME_ALL}; {_KEEP}. If all sites number their classes alike, labels=() skips the comparison."
    return " ".join(questions) or f"A dataset does not name every output, so its class numbers may be shifted. {fix}"


def _explain_conflict(labels: Names, classes: TaskClasses) -> str:
    sets = [stored for stored in classes.sets if stored]
    own = tuple(dict.fromkeys(name for stored in sets for name in stored.names if name)) or classes.declared.names
    unknown = [name for name, found in zip(own, locate_names(own, labels), strict=True) if found is None]
    if not sets and (unknown or not classes.can_renumber or classes.declared.renumber_targets is False):
        return "The task's class labels differ from the run's. Give both the same labels=[...]."
    if not all(stored.is_consistent for stored in sets):
        return f"The parts of a dataset have different classes. Give each the same ones; {_KEEP}."
    if unknown:
        names = _join([repr(name[:MAX_NAME_LENGTH]) for name in unknown])
        return f"The run has no class named {names}. To fix this, {_NAME_ALL}; {_KEEP}."
    if any(stored.is_refuted for stored in sets):
        return f"A dataset has targets beyond its class names. Update the names; {_KEEP}."
    if None in classes.sets:
        return f"One set needs other class numbers, and the other has no names. Give it a list named classes; {_KEEP}."
    return f"The class numbers differ from the run's, and foedus cannot change these targets. Align them; {_KEEP}."


def _find_changes(own: Names, labels: Names) -> list[str]:
    positions = enumerate(locate_names(own, labels))
    return [f"{own[old][:MAX_NAME_LENGTH]} {old} → {new}" for old, new in positions if new not in (None, old)]


def _describe_records(part: str, stored: StoredNames | None, table: tuple[int, ...]) -> str:
    if stored is None or not any(stored.counts):
        return f"The {part} records"
    changed = sum(count for old, (count, new) in enumerate(zip(stored.counts, table, strict=False)) if new != old)
    return f"{changed:,} of {sum(stored.counts):,} {part} records"


def _join(items: list[str]) -> str:
    text = ", ".join(items[:MAX_CLASSES])
    if len(items) > MAX_CLASSES:
        return f"{text} and {len(items) - MAX_CLASSES} more"
    return text
