"""A run's response to sites that returned no metrics: the clauses of its closing reason, or an early stop."""

from __future__ import annotations

from ...errors import RoundFailed
from ...protos.messages import Phase, Work
from ..federation import Federation
from ..notices import record_notice
from ..storage.records import Notice, Participation, Round, Run, Verdict
from ..studies.review import list_reviews
from .membership import list_sites
from .shortfall import format_reasons

# Prefixes of the codes of the notices that explain why there are no metrics, although no site has refused a job.
_EXPLAINING_NOTICES = ("evaluation_declined", "evaluation_not_pooled", "private_metric_")
_STOPPED = "stopped_without_metrics"  # the notice is also the durable record that the run has stopped once


def describe_missing_metrics(fed: Federation, run: Run) -> str:
    """Return why a training run has no evaluation metrics although its plan asks for them, or ""."""
    if not run.plan.evaluation.every or run.plan.gossip is not None:
        return ""
    if any(round.evaluation_metrics for round in fed.rounds.all(run.id)):
        return ""
    asked = fed.participations.list_since(Work(run.id, 1, Phase.EVALUATE))
    latest = {part.site: part for _, part in asked}
    if all(part.verdict is Verdict.ACCEPTED for part in latest.values()) and not _list_explanations(fed, run):
        return ""  # the task has no metrics, which the notice "metric_missing" reports
    return f"no model was evaluated: {_explain(fed, run, list(latest.values()))}"


def require_first_metrics(fed: Federation, run: Run, last: Round) -> None:
    """Stop a run once if its first private evaluation gave nothing, while most of the sites' budgets are unspent.

    A review cannot foresee that, because the number of held-out records is itself private.

    Raises:
        RoundFailed: The operator must decide whether to go on.
    """
    plan = run.plan
    first = 1 if plan.evaluation.first else plan.evaluation.every
    if last.number != first or last.evaluation_metrics or plan.coordinator != "synchronous" or plan.trial:
        return
    reviews = list_reviews(fed, run.id).values()
    if not any(review.has_budget and review.metrics == "private" for review in reviews):
        return
    parts = fed.participations.in_phase(run.id, last.number, Phase.EVALUATE)
    if any(part.verdict is Verdict.ABSENT for part in parts):  # the next evaluation may well succeed
        return
    missing = describe_missing_metrics(fed, run)
    if not missing or fed.runs.has_notice(run.id, _STOPPED):
        return
    record_notice(fed, run.id, Notice(_STOPPED, f"The run stopped after round {last.number} without metrics.", "info"))
    raise RoundFailed(
        f"{missing.rstrip('.')}. The run has stopped after round {last.number} to save the sites' privacy budgets. Fix "
        f"the cause, or accept a run without metrics; then use 'foedus run resume {run.id}'"
    )


def conclude_evaluation_only(fed: Federation, run: Run, round: Round) -> str:
    """Return the closing reason of a run with ``rounds = 0``, which names the sites that its metrics lack.

    Raises:
        RoundFailed: There are no metrics, or they cover fewer sites than the plan requires.
    """
    parts = fed.participations.in_phase(run.id, round.number, Phase.EVALUATE)
    if not round.evaluation_metrics:
        raise RoundFailed(f"the evaluation gave no metrics: {_explain(fed, run, parts)}")
    missing = _map_missing(run, parts)
    num_evaluated, num_needed = len(parts) - len(missing), run.plan.cohort.fewest_updates
    if num_evaluated < num_needed:
        raise RoundFailed(
            f"only {num_evaluated} of the {num_needed} sites that the plan needs have evaluated the model; "
            f"missing: {format_reasons(missing)}"
        )
    for site, record in list_sites(fed, run).items():
        if record.offline:
            missing.setdefault(site, record.reason)
    if not missing:
        return ""
    return f"the metrics lack {format_reasons(missing)}"


def _explain(fed: Federation, run: Run, parts: list[Participation]) -> str:
    missing = _map_missing(run, parts)
    if parts and all(part.verdict is not Verdict.ACCEPTED for part in parts):  # the notices would only repeat this
        return format_reasons(missing)
    causes = [format_reasons(missing), *_list_explanations(fed, run)]
    return "; ".join(filter(None, causes)) or "the sites have no held-out examples, or too few for private metrics"


def _list_explanations(fed: Federation, run: Run) -> list[str]:
    return [notice.text for notice in fed.runs.list_notices(run.id) if notice.code.startswith(_EXPLAINING_NOTICES)]


def _map_missing(run: Run, parts: list[Participation]) -> dict[str, str]:
    """Return the reason for each site that was asked, and whose examples the metrics do not cover."""
    missing = {}
    for part in parts:
        if part.verdict is not Verdict.ACCEPTED:
            missing[part.site] = ": ".join(filter(None, (part.code, part.reason))) or str(part.verdict)
        elif not part.num_examples and not run.plan.evaluation.is_pooled:  # masks hide the count
            missing[part.site] = "no held-out examples, or too few for private metrics"
    return missing
