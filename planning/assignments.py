"""The part of an assignment that follows from the plan. The server completes it, and a site compares it."""

from __future__ import annotations

from ..plan import Plan
from ..privacy.secagg.planning.session import is_example_weighted
from ..protos.messages import Assignment, Phase, Work
from .staleness import tabulate_staleness_weights


def plan_assignment(plan: Plan, work: Work) -> Assignment:
    """Return the assignment for ``work``, without its model, its cohort and what its coordinator or mode adds."""
    staleness: tuple[int, ...] = ()
    if plan.buffer is not None and plan.mode.hides_updates and work.phase is Phase.TRAIN:
        staleness = tabulate_staleness_weights(plan.buffer)
    privacy = plan.example_privacy
    if privacy is not None:  # these keys have had their effect before the first round
        privacy = privacy.model_copy(update={"layers": "auto", "head_schedule": None, "ignore_noise_limit": False})
    return Assignment(
        work=work,
        run_name=plan.name,
        task=plan.task,
        model_sha256="",
        model_bytes=0,
        layout_sha256="",
        training=plan.training,
        cohort_size=0,
        rounds=plan.rounds,
        deadline_seconds=plan.cohort.deadline_seconds,
        seed=plan.seed,
        local_buffers=plan.aggregator.buffers == "local",
        protection=plan.protection,
        examples_per_weight=count_examples_per_weight(plan),
        privacy=privacy,
        staleness=staleness,
        evaluation=plan.evaluation if plan.evaluation.protected else None,
        metric=plan.evaluation.metric,
        evaluation_every=plan.evaluation.every,
        evaluation_first=plan.evaluation.first,
        favoured_round=plan.last_round if plan.evaluation.favour_last else 0,
        algorithm=plan.algorithm,
        split=plan.split,
        compression=plan.upload_compression if work.phase.trains else None,
    )


def count_examples_per_weight(plan: Plan) -> int:
    """Return 1 if the site itself multiplies its update by its number of examples, and otherwise 0."""
    return int(is_example_weighted(plan) or (plan.mode.hides_model and plan.aggregator.weighting != "uniform"))
