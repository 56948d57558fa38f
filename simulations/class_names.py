"""Class names in a simulation, which sees every site's task and so can take them from any."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from ..client_sdk.task import Task
from ..client_sdk.tasks.class_notes import explain_objection
from ..client_sdk.training.class_numbering import CONFLICT, TaskClasses, choose_labels, compare_classes, read_classes
from ..core.class_names import Names, use_labels
from ..core.notice import Notice
from ..errors import ConfigError
from ..metrics.labels import name_classes
from ..planning.notices.class_names import check_numbering, report_reordering
from ..protos.objections import find_best_numbering, is_outranked
from .history import History


def agree_on_labels(tasks: Mapping[str, Task], labels: Names) -> tuple[Names, list[Notice]]:
    """Return the run's class names, which default to the first full list among the tasks, and any warning.

    Raises:
        ConfigError: A site would object to the names.
    """
    with use_labels(labels):
        classes = {site: read_classes(task, probe=True) for site, task in tasks.items()}
    if not labels and (found := next(filter(None, map(choose_labels, classes.values())), ())):
        return agree_on_labels(tasks, found)
    statuses = {site: compare_classes(labels, own).status for site, own in classes.items()}
    best = find_best_numbering(statuses.values())
    if sites := [site for site, status in statuses.items() if status == CONFLICT or is_outranked(status, best)]:
        raise ConfigError(
            f"the class labels at {', '.join(sites[:10])} cannot be matched with the run's. "
            f"At {sites[0]}: {explain_objection(labels, classes[sites[0]])}",
            hint="see docs/guides/records.md",
        )
    reordered = [site for site, own in classes.items() if _is_reordered(labels, own)]
    return labels, [*check_numbering(statuses, has_names=bool(labels)), *report_reordering(reordered)]


def _is_reordered(labels: Names, classes: TaskClasses | None) -> bool:
    if classes is None or not compare_classes(labels, classes).table:
        return False
    return all(stored is None or len(stored.names) == len(labels) for stored in classes.sets)


def add_labels(history: History, labels: Names) -> History:
    """Return a history whose models and pooled metrics have the class names."""
    if not labels:
        return history
    return replace(
        history,
        model=history.model.with_labels(labels),
        personal_models={site: model.with_labels(labels) for site, model in history.personal_models.items()},
        rounds=tuple(replace(round, pooled=name_classes(round.pooled, labels)) for round in history.rounds),
    )
