"""The warning that the sites of a run may number their classes differently."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from ...core.notice import Notice

MAX_NAMED = 10
RENUMBERED = "The loss sees the run's class numbers. List class weights in the run's order, not in the dataset's."

_FIX = "Name all classes with labels=[...] in the task or with --label, and submit the model of 'foedus task init'."


def check_numbering(numberings: Mapping[str, str], *, has_names: bool) -> Iterator[Notice]:
    """Yield a warning unless all sites use the run's class names, or nobody has any.

    ``numberings`` has the ``StudyReview.numbering`` of each site that takes part.
    """
    if has_names:
        if sites := [site for site, numbering in numberings.items() if numbering != "matched"]:
            yield Notice(
                "labels_unverified",
                f"The class labels at {_list(sites)} cannot be compared with the model's, so their numbers are used as "
                f"they are. If they mean other classes, the model and its metrics are wrong. {_FIX}",
            )
    elif len(numberings) > 1 and any(numberings.values()):
        text = "The initial model has no class labels, so the sites' numbering of their classes cannot be compared."
        yield Notice("labels_unverified", f"{text} {_FIX}")


def report_reordering(sites: list[str]) -> Iterator[Notice]:
    """Yield a warning if these sites have all of the run's classes, but in another order."""
    if sites:
        yield Notice("labels_reordered", f"The data at {_list(sites)} lists the classes in another order. {RENUMBERED}")


def _list(sites: list[str]) -> str:
    text = ", ".join(sorted(sites)[:MAX_NAMED])
    if len(sites) > MAX_NAMED:
        return f"{text} and {len(sites) - MAX_NAMED} more"
    return text
