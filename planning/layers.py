"""The choice between training a whole network and training only its head. See docs/design/private-tuning.md."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping

from ..core.notice import Notice
from ..core.site_names import format_sites
from ..errors import ConfigError
from ..models.base_state import BaseState
from ..models.head_only import freeze_layout, is_large_network
from ..models.layout import Layout, Role
from ..models.structure import list_linear_layers, list_other_heads
from ..plan import HeadSchedule, Plan
from ..protos.messages import LayerReport
from .schedule import fit_schedule_to_model
from .tuning import choose_steps

_FREEZE = "freeze the other layers in the task with requires_grad_(False)"


def watches_noise(plan: Plan, layout: Layout) -> bool:
    """Return whether the sites' reviews decide what a run trains."""
    privacy = plan.example_privacy
    if privacy is None or not plan.is_tuned or not plan.trains or layout.of(Role.FROZEN):
        return False
    if privacy.layers != "auto":
        return privacy.layers == "head"
    # Stated values were chosen for the whole network.
    return privacy.tunes("clip_norm") and privacy.tunes("learning_rate") and is_large_network(layout)


def plan_head_schedule(plan: Plan, layout: Layout) -> HeadSchedule | None:
    """Return the schedule of a plan, whose own is still open, for its head alone. Return None if it has no choice.

    Raises:
        ConfigError: The plan asks for the head, which this run cannot give it.
    """
    layers = [layer for layer in list_linear_layers(layout).values() if layer.path]
    if not layers:
        layers = [layer for layer in list_other_heads(layout).values() if layer.path]
    is_possible = bool(layers) and not plan.mode.hides_model
    if is_possible and watches_noise(plan, layout):
        head_only = freeze_layout(layout, layers[-1].path)
        fitted = choose_steps(fit_schedule_to_model(plan, head_only), head_only)
        return HeadSchedule(
            rounds=fitted.rounds,
            steps=fitted.training.steps,
            evaluate_every=fitted.evaluation.every,
            rule_parameters=fitted.aggregator.parameters,
        )
    privacy = plan.example_privacy
    if privacy is not None and privacy.layers == "head" and len(layout.of(Role.TRAINABLE)) > 2:
        raise ConfigError(
            'privacy.layers = "head" needs a model with a linear head and nothing frozen, and a protection other than '
            '"homomorphic"',
            hint=f"remove the key, and {_FREEZE}",
        )
    return None


def add_head_schedule(plan: Plan, schedule: HeadSchedule | None) -> Plan:
    """Give a plan the result of ``plan_head_schedule``. A plan that was resolved before keeps its own."""
    privacy = plan.example_privacy
    if privacy is None or schedule is None or privacy.head_schedule is not None:
        return plan
    return plan.model_copy(update={"privacy": privacy.model_copy(update={"head_schedule": schedule})})


def choose_layers(plan: Plan, reports: Mapping[str, LayerReport]) -> str:
    """Return the path of the only layer that trains or "" for all, from the reports of a run's sites.

    Raises:
        ConfigError: The plan asks for the head, and the sites have found none.
    """
    privacy = plan.example_privacy
    if privacy is None or not reports:
        return ""
    head, count = Counter(report.head for report in reports.values()).most_common(1)[0]
    if privacy.layers == "head":
        if head and 2 * count > len(reports):
            return head
        others = format_sites([site for site, report in reports.items() if not head or report.head != head])
        raise ConfigError(
            f'privacy.layers = "head", but {others} cannot train only a head',
            hint=f"remove the key, and {_FREEZE}. The head must be linear and the model's only output layer",
        )
    num_drowned = sum(report.is_drowned for report in reports.values())
    is_drowned = 2 * num_drowned > len(reports)
    if plan.aggregator.name == "mean":  # one large site then outweighs the others
        is_drowned = num_drowned == len(reports)
    if is_drowned and head and count == len(reports) and privacy.head_schedule is not None:
        return head
    return ""


def describe_head_only(plan: Plan, layout: Layout, head: str) -> Notice:
    """Announce that only the head trains. ``plan`` and ``layout`` are those from before the choice."""
    cause = f"The noise would drown the gradients of the model's {layout.num_trainable:,} values"
    if plan.example_privacy is not None and plan.example_privacy.layers == "head":
        cause = "The plan asks for it"
    text = (
        f"Only the head {head!r} trains, in {plan.with_only_head().rounds} rounds. {cause}. The other layers keep "
        'their initial weights. To train them too, set privacy.layers = "all".'
    )
    return Notice("only_head", text, "info")


def check_frozen_start(plan: Plan, base_state: str) -> Iterator[Notice]:
    """Say that a run continues with the head that an earlier one chose. Raise ConfigError if its plan wants more."""
    head = BaseState.from_json(base_state).head
    if not head or not plan.trains:
        return
    cause = f"the model comes from a run that trained only its head {head!r}"
    fix = "submit a copy from 'foedus task init TASK FILE --model SOURCE'"
    if plan.example_privacy is not None and plan.example_privacy.layers == "all":
        raise ConfigError(f'privacy.layers = "all", but {cause}', hint=fix)
    yield Notice("only_head", f"The other layers stay frozen, because {cause}. To train them, {fix}.")
