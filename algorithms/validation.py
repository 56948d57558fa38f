"""Refusal of plans and models with which an algorithm would be incorrect."""

from __future__ import annotations

from collections.abc import Iterator

from ..core.conflict import Conflict
from ..core.parameters import Scalar
from ..models.layout import Layout
from ..plan import AlgorithmPlan, Plan
from .auto_schedule import STATE_SCHEDULE
from .extras import require_maskable
from .interface import Algorithm, Feature
from .registry import algorithm_for
from .tuning.algorithm import AutoTune


def fit_algorithm(plan: Plan) -> Plan:
    """Write default and derived options into a plan, so that all sites use the same."""
    if plan.algorithm is None:
        return plan
    algorithm = algorithm_for(plan.algorithm)
    values = algorithm.model_dump(mode="json", by_alias=True)
    defaults = {key: value for key, value in values.items() if isinstance(value, Scalar)}
    table = AlgorithmPlan.model_validate({**defaults, **plan.algorithm.model_dump(), **algorithm.choose_options(plan)})
    return plan.model_copy(update={"algorithm": table})


def list_algorithm_conflicts(plan: Plan) -> Iterator[Conflict]:
    """Yield the settings with which the plan's algorithm conflicts.

    Raises:
        ConfigError: The algorithm is unknown, or its own ``validate_plan`` refuses the plan.
    """
    if (algorithm := algorithm_for(plan.algorithm)) is None:
        return
    refusal = f"algorithm {algorithm.name!r} cannot be combined with"
    alternative = "choose another algorithm"
    if plan.has_auto_schedule:  # its author has probably named no algorithm
        refusal = "the automatic schedule cannot be combined with"
        alternative = STATE_SCHEDULE
    reasons: dict[Feature, str] = {}
    for feature, reason in list_conflicts(algorithm):
        if feature.is_used(plan):
            reasons.setdefault(feature, reason)
    if reasons.keys() & {Feature.ASYNCHRONOUS, Feature.GOSSIP}:  # submission may have set the quorum for them
        reasons.pop(Feature.PARTIAL_PARTICIPATION, None)
    for feature, reason in reasons.items():
        rule = f"algorithm/{feature.name.lower().replace('_', '-')}"
        yield Conflict(rule, f"{refusal} {feature}: {reason}", f"{feature.fix}, or {alternative}")
    if algorithm.keeps_state and plan.site_privacy and plan.site_privacy.population is not None:
        yield Conflict(
            "algorithm/sampled-state",
            f"{refusal} privacy.population: a site's state depends on when it was sampled, which the amplified "
            "privacy accounting does not cover",
            "remove privacy.population, or choose another algorithm",
        )
    if algorithm.has_server_half() and plan.secure.noise != "none":
        yield Conflict(
            "algorithm/distributed-dp",
            f"{refusal} distributed DP: the noise would not cover what its server half receives",
            f"remove secure.noise, or {alternative}",
        )
    if not reasons:  # the algorithm's own checks may rely on what it has declared
        algorithm.validate_plan(plan)


def validate_algorithm_model(plan: Plan, layout: Layout, *, size_only: bool = False) -> None:
    """Raise ConfigError unless the plan's algorithm can train a model with this layout.

    With ``size_only``, the layout stands in for a model whose tensors are unknown, so the algorithm does not see it.
    """
    if not size_only and (algorithm := algorithm_for(plan.algorithm)) is not None:
        algorithm.validate_layout(layout)
    if plan.mode.hides_updates:
        require_maskable(plan.algorithm, layout)


def list_conflicts(algorithm: Algorithm) -> Iterator[tuple[Feature, str]]:
    """Yield the conflicts that an algorithm declares, then those that follow from what it does."""
    yield from algorithm.conflicts.items()
    if not algorithm.supports_dp_sgd:
        yield Feature.DP_SGD, "it does not declare that it uses the data only through DP-SGD's noisy gradients"
    if algorithm.keeps_state:
        yield Feature.GOSSIP, "sites keep state only for updates that a server has counted"
    # Every coordinator carries the statistics and the settings of AutoTune.
    if algorithm.has_server_half() and not isinstance(algorithm, AutoTune):
        yield Feature.GOSSIP, "it needs a server that aggregates the updates"
        yield Feature.ASYNCHRONOUS, "its server half needs rounds in which all sites start from the same model"
    if algorithm.has_server_half():
        yield Feature.CENTRAL_DP, "the noise would not cover what its server half receives and stores"
    if algorithm.overrides("downloads"):
        yield Feature.LATE_UPDATES, "a late update was trained with the broadcast of an earlier round"
