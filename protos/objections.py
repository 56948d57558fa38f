"""The rules and the limits of a site's objections."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import asdict
from typing import Annotated, Any, get_args

from ..errors import Objection, Remedy
from .bounds import MAX_OBJECTIONS, MAX_PROPOSED_SITES, printable
from .fields import Codec

_RANKED_NUMBERINGS = ("partial", "full", "matched")
NUMBERINGS = ("", "unknown", *_RANKED_NUMBERINGS)
STATISTICS_REFUSED = "policy/statistics"  # the rule of an objection to the queries before a tabular run
AWAITS_APPROVAL = "study/approval"  # the rule of a review that another one follows once the study is approved
LABELS_CONFLICT = "labels/conflict"  # the rule of a site whose class numbers are wrong or in question
NEW_COHORT = "study/sites"  # the rule of an exact query whose set of sites needs the site's consent

_REMEDIES: dict[str, Remedy] = {remedy: remedy for remedy in get_args(Remedy)}


def list_lasting(objections: Iterable[Objection]) -> tuple[Objection, ...]:
    """Return those that keep a site out of a run until someone changes the plan, the policy or the federation."""
    return tuple(one for one in objections if one.scope == "study" and one.remedy not in ("approval", "time"))


def list_refusing(objections: Iterable[Objection]) -> tuple[Objection, ...]:
    """Return those with which a site refuses a run's jobs for now. One that awaits approval is not assigned any."""
    refusing = tuple(one for one in objections if one.scope == "study")
    return () if any(one.rule == AWAITS_APPROVAL for one in refusing) else refusing


def hash_review(plan_json: str, num_sites: int) -> str:
    """Return the digest by which a ``StudyReview`` names what was asked."""
    return hashlib.sha256(f"{num_sites} {plan_json}".encode()).hexdigest()


def _write_objections(objections: Sequence[Objection]) -> list[dict[str, Any]]:
    """Encode objections. Those to the study come first, so that the limit on their number cannot hide them."""
    return list(map(asdict, _sanitise(sorted(objections, key=lambda one: one.scope != "study"))))


def _sanitise(objections: Sequence[Any], _what: str = "") -> tuple[Objection, ...]:
    """Accept any objections, or their protobuf messages. An unknown remedy or scope gets the most cautious meaning."""
    return tuple(
        Objection(
            rule=printable(one.rule),
            reason=printable(one.reason),
            key=printable(one.key),
            fix=printable(one.fix),
            remedy=_REMEDIES.get(one.remedy, "nothing"),
            sites_needed=min(one.sites_needed, MAX_PROPOSED_SITES),
            scope="evaluation" if one.scope == "evaluation" else "study",
            code=printable(one.code),
        )
        for one in objections[:MAX_OBJECTIONS]
    )


Objections = Annotated[tuple[Objection, ...], Codec(_sanitise, _write_objections)]


def find_best_numbering(numberings: Iterable[str]) -> str:
    """Return the most reliable of the sites' ``StudyReview.numbering``, or "" if none can be ranked."""
    return max((one for one in numberings if one in _RANKED_NUMBERINGS), key=_RANKED_NUMBERINGS.index, default="")


def is_outranked(numbering: str, best: str) -> bool:
    """Return whether a site names only some outputs, or has other classes than a site with the numbering ``best``."""
    return numbering in _RANKED_NUMBERINGS and find_best_numbering([numbering, best, "full"]) != numbering
