"""What a site was asked to do, as a digest: all sites of a secure sum must have been asked the same."""

from __future__ import annotations

import hashlib
import json
from dataclasses import asdict, replace
from typing import Any

from ..core.configuration import Settings
from .messages import Assignment

# What may change from one attempt at a round to the next, with no effect on what is trained.
_OF_AN_ATTEMPT = ("cohort_size", "deadline_seconds")


def training_sha256(assignment: Assignment) -> str:
    """SHA-256, in hex, of all that an update hangs on, its protection included: no other order is given it."""
    fields = {name: value for name, value in _fields(assignment).items() if name not in _OF_AN_ATTEMPT}
    return hashlib.sha256(_canonical(fields)).hexdigest()


def config_sha256(assignment: Assignment) -> bytes:
    """SHA-256 of the assignment's canonical JSON: keys sorted, no spaces, every field of it."""
    return hashlib.sha256(_canonical(_fields(assignment))).digest()


def evaluation_sha256(assignment: Assignment) -> str:
    """Return the hex SHA-256 of everything that the result of a protected evaluation depends on."""
    settings = assignment.evaluation and assignment.evaluation.model_dump(mode="json", exclude_defaults=True)
    fields = {name: getattr(assignment, name) for name in ("task", "model_sha256", "rounds")}
    return hashlib.sha256(_canonical(fields | asdict(assignment.work) | {"evaluation": settings})).hexdigest()


def _fields(assignment: Assignment) -> dict[str, Any]:
    plans = {name: plan and plan.model_dump(mode="json") for name, plan in _plans(assignment).items()}
    fields = asdict(replace(assignment, peers=None)) | plans
    del fields["evaluation"]  # it does not affect training, and older sites do not know it
    del fields["peers"]  # no secure sum has any, and with whom a site exchanges models changes nothing in its training
    return fields


def _plans(assignment: Assignment) -> dict[str, Settings | None]:
    return {"training": assignment.training, "privacy": assignment.privacy}


def _canonical(fields: dict[str, Any]) -> bytes:
    return json.dumps(fields, sort_keys=True, separators=(",", ":")).encode()
