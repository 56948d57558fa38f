"""The statement of a run's algorithm, and warnings about its settings and about sites that cannot run it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress

from ...algorithms.auto_schedule import ROUNDS_WITHOUT_VALIDATION
from ...algorithms.description import describe_algorithm, describe_effects
from ...algorithms.registry import algorithm_for
from ...core.notice import Notice
from ...errors import ConfigError
from ...plan import Plan
from ...protos.features import describe_missing_features
from ...protos.messages import Hello


def state_algorithm(plan: Plan) -> Iterator[Notice]:
    """Name the algorithm with its options, and state what it changes for the sites."""
    if plan.algorithm is None:
        return
    if plan.has_auto_schedule:
        end = f"It ends the run once the validation loss stops falling, within {plan.rounds} rounds."
        if not plan.evaluation.every:
            end = f"Without evaluation, the run takes {min(plan.rounds, ROUNDS_WITHOUT_VALIDATION)} rounds."
        text = (
            "The run has no differential privacy. foedus chooses the optimizer and the learning rate, unless the task "
            f"or the plan does. {end}"
        )
        yield Notice("algorithm", text, "info")
        return
    effects: list[str] = []
    with suppress(ConfigError):  # a run stays visible after its plugin was uninstalled
        effects = describe_effects(algorithm := algorithm_for(plan.algorithm))
        if algorithm.keeps_state and plan.mode.hides_updates:
            effects.append(f'Sites that require secure aggregation must add "{algorithm.name}" to their algorithms.')
    yield Notice("algorithm", " ".join([f"The algorithm is {describe_algorithm(plan.algorithm)}.", *effects]), "info")


def check_algorithm(plan: Plan) -> Iterator[Notice]:
    """Yield the algorithm's warnings about the plan, as one notice."""
    with suppress(ConfigError):
        if (algorithm := algorithm_for(plan.algorithm)) is not None and (warnings := algorithm.list_warnings(plan)):
            yield Notice("algorithm_settings", " ".join(warnings))


def check_site_features(plan: Plan, connected: Mapping[str, Hello]) -> Iterator[Notice]:
    """Warn at submission if connected sites lack a feature that the plan needs."""
    reasons = {site: reason for site, hello in connected.items() if (reason := describe_missing_features(plan, hello))}
    if reasons:
        text = f"{', '.join(reasons)} cannot take part. For {min(reasons)}, {reasons[min(reasons)]}."
        yield Notice("sites_lack_feature", f"{text} Otherwise, list these sites in cohort.exclude.")
