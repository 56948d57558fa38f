"""Hashes of a round's settings, by which sites in secure aggregation check that all received the same ones."""

from __future__ import annotations

import hashlib
import json
from dataclasses import asdict, replace
from typing import Any

from ..core.configuration import Settings
from .messages import Assignment

# These fields may change between attempts at a round and do not affect training.
_PER_ATTEMPT_FIELDS = ("cohort_size", "deadline_seconds")


def training_sha256(assignment: Assignment) -> str:
    """Return the hex SHA-256 of the settings that an update depends on, including the secure aggregation mode.

    A stored update is reused only for an assignment with the same digest.
    """
    fields = {name: value for name, value in _fields(assignment).items() if name not in _PER_ATTEMPT_FIELDS}
    return hashlib.sha256(_canonical(fields)).hexdigest()


def config_sha256(assignment: Assignment) -> bytes:
    """Return the SHA-256 of the assignment as canonical JSON, with sorted keys and no spaces."""
    return hashlib.sha256(_canonical(_fields(assignment))).digest()


def evaluation_sha256(assignment: Assignment) -> str:
    """Return the hex SHA-256 of everything that the result of a noised or masked evaluation depends on."""
    settings = assignment.evaluation and assignment.evaluation.model_dump(mode="json", exclude_defaults=True)
    fields = {name: getattr(assignment, name) for name in ("task", "model_sha256", "rounds")}
    return hashlib.sha256(_canonical(fields | asdict(assignment.work) | {"evaluation": settings})).hexdigest()


def _fields(assignment: Assignment) -> dict[str, Any]:
    plans = {name: plan and plan.model_dump(mode="json") for name, plan in _plans(assignment).items()}
    plans["privacy"] = assignment.privacy and json.loads(assignment.privacy.fingerprint())
    uncopied: dict[str, Any] = dict.fromkeys((*plans, "evaluation", "peers", "committee"))  # asdict copies deeply
    fields = asdict(replace(assignment, **uncopied)) | plans
    del fields["evaluation"], fields["metric"]  # they do not affect training
    del fields["evaluation_every"], fields["evaluation_first"], fields["code_sha256"]  # likewise
    del fields["favoured_round"]  # likewise
    del fields["peers"]  # it does not affect training, and is unset under secure aggregation
    del fields["committee"]  # it contains these digests, and changes between the stages of a round
    if assignment.algorithm is None:  # unset fields are left out, which keeps stored digests
        del fields["algorithm"]
    if assignment.split is None:
        del fields["split"]
    if not assignment.broadcast_sha256:
        del fields["broadcast_sha256"], fields["broadcast_bytes"]
    if assignment.compression is None:
        del fields["compression"]
    del fields["patches"], fields["model_content"]  # they lead to the same model
    del fields["counted"], fields["chosen_compression"]  # they differ between sites
    return fields


def _plans(assignment: Assignment) -> dict[str, Settings | None]:
    return {
        "training": assignment.training,
        "algorithm": assignment.algorithm,
        "split": assignment.split,
        "compression": assignment.compression,
    }


def _canonical(fields: dict[str, Any]) -> bytes:
    return json.dumps(fields, sort_keys=True, separators=(",", ":")).encode()
