"""The metrics of a gossip round, from the reports that the sites send after mixing or after a global merge."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from ....core.counts.labels import name_classes
from ....core.metrics import CONSENSUS_DISTANCE
from ....planning.notices.evaluation import check_bounds
from ....protos.messages import Evaluation, Work
from ...federation import Federation
from ...notices import record_notice
from ...rounds.comparison import score_reports
from ...rounds.metrics import combine_answers, combine_evaluation
from ...rounds.pooling.outcome import EvaluationOutcome
from ...rounds.sampling import aggregate_metrics
from ...storage.records import Participation, Run


def combine_metrics(fed: Federation, run: Run, number: int, answers: Sequence[Participation]) -> EvaluationOutcome:
    """Combine the reports, and record the notices. A site that did not evaluate still reports how far it moved."""
    plan = run.plan
    has_planned_noise = plan.evaluation.privacy is not None and any(part.num_examples for part in answers)
    if has_planned_noise or any(part.privacy_json for part in answers):
        return _combine_private(fed, run, number, answers)
    reports = [(part.site, part.num_examples, part.metrics) for part in answers]
    metrics = combine_evaluation(fed, run, number, reports, least_weight=1)
    score = score_reports(plan, number, metrics, [(site, count or 1, values) for site, count, values in reports])
    return EvaluationOutcome(metrics, score, None, ())


def list_answers(fed: Federation, work: Work, reports: Mapping[str, Evaluation]) -> list[Participation]:
    """Return the participations as they will be once these reports are stored."""
    parts = {part.site: part for part in fed.participations.in_phase(work.run, work.round, work.phase)}
    return [
        replace(
            parts[site],
            num_examples=one.num_examples,
            metrics=one.metrics,
            counts=one.counts,
            privacy_json=one.privacy_json,
        )
        for site, one in reports.items()
    ]


def _combine_private(fed: Federation, run: Run, number: int, answers: Sequence[Participation]) -> EvaluationOutcome:
    evaluations, distances = [], []
    for part in answers:
        metrics = dict(part.metrics)
        if CONSENSUS_DISTANCE in metrics:
            distances.append((1, {CONSENSUS_DISTANCE: metrics.pop(CONSENSUS_DISTANCE)}))
        evaluations.append(replace(part, metrics=metrics))
    outcome = combine_answers(fed, run, number, evaluations)
    for notice in (*outcome.notices, *check_bounds(run.plan, outcome.metrics)):
        record_notice(fed, run.id, notice, number)
    pooled = name_classes(outcome.pooled, fed.studies.find_labels(run.id))
    return replace(outcome, metrics=outcome.metrics | aggregate_metrics(run.plan, distances), pooled=pooled)
