"""Combine the metrics of a round's sites, bound their number, and record where some are missing."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import TypeVar

from ...errors import NotFound
from ...metrics.labels import list_private_sites
from ...metrics.reported import MAX_METRICS, limit_metrics, warn_dropped
from ...protos.messages import Evaluation, UploadHeader
from ..federation import Federation
from ..monitoring.notice_sources.metrics import Report, check_evaluation_complete, check_training_complete
from ..notices import record_notice
from ..storage.records import Participation, Run
from .pooling.answers import combine_unmasked, limit_combined
from .pooling.outcome import EvaluationOutcome
from .sampling import aggregate_metrics, weighted_mean
from .selection_state import drop_departed, load_selection

Message = TypeVar("Message", Evaluation, UploadHeader)


def limit_report(fed: Federation, message: Message) -> Message:
    """Return a site's message with at most ``MAX_METRICS`` metrics, including "loss" and the plan's metric."""
    if len(message.metrics) <= MAX_METRICS:
        return message
    try:
        keep = [fed.runs.find(message.work.run).plan.evaluation.metric]
    except NotFound:  # the caller rejects the message, without revealing which runs exist
        keep = []
    kept = limit_metrics(message.metrics, keep)
    warn_dropped(sorted(message.metrics.keys() - kept.keys()), f"a site sent more than {MAX_METRICS} metrics")
    return replace(message, metrics=kept)


def combine_training(fed: Federation, run: Run, round: int, reports: Iterable[Report]) -> dict[str, float]:
    """Return the weighted means of the sites' training metrics, and record a notice if a site lacks some."""
    reports = list(reports)
    for notice in check_training_complete(reports):
        record_notice(fed, run.id, notice, round)
    means = weighted_mean([(count, metrics) for _, count, metrics in reports], run.plan.aggregator.max_examples)
    return limit_combined(run.plan, means, reports)


def combine_answers(fed: Federation, run: Run, round: int, answers: Sequence[Participation]) -> EvaluationOutcome:
    """Call ``combine_unmasked`` with what the run's earlier evaluations show."""
    return combine_unmasked(
        run.plan, round, answers, partial(_awaits_exact, fed, run), partial(_list_vanished, fed, run)
    )


def combine_evaluation(
    fed: Federation, run: Run, round: int, reports: Iterable[Report], *, least_weight: int = 0
) -> dict[str, float]:
    """Average the evaluation metrics of a gossip round, and record a notice if a site lacks some.

    ``least_weight`` is the weight of a site that reports metrics without having evaluated on any example.
    """
    reports = list(reports)
    metrics = aggregate_metrics(run.plan, [(count or least_weight, values) for _, count, values in reports])
    expected = [name for name in _list_vanished(fed, run, reports) if name not in metrics]
    for notice in check_evaluation_complete(run.plan, reports, expected):
        record_notice(fed, run.id, notice, round)
    return limit_combined(run.plan, metrics, reports)


def _awaits_exact(fed: Federation, run: Run, private: Collection[str]) -> bool:
    """Return whether the best model was chosen on exact metrics, by sites that are only absent from this evaluation."""
    best = load_selection(fed, run).best
    if best is None or not drop_departed(fed, run, best.sites).difference(private):
        return False
    round = fed.rounds.find(run.id, best.round)
    return round is not None and not list_private_sites(json.loads(round.pooled or "null"))


def _list_vanished(fed: Federation, run: Run, reports: Sequence[Report]) -> list[str]:
    """Return the plan's metric if only earlier evaluations have it. If none has, ``notices.check_metric`` says so."""
    metric, evaluated = run.plan.evaluation.metric, [values for _, count, values in reports if count]
    is_absent = bool(evaluated) and all(metric not in values for values in evaluated)
    return [metric] if is_absent and metric in fed.runs.list_metrics(run.id) else []
