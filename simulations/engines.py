"""Which engine can simulate a resolved plan, and how its run differs from a deployed one."""

from __future__ import annotations

from collections.abc import Iterator
from enum import Enum, auto

from ..algorithms.private_training.selection import select_private_training
from ..core.notice import Notice
from ..errors import ConfigError
from ..plan import UNLIMITED_STEPS, Cohort, Plan, SecureAggregation
from .virtual.fleet import Fleet

# Keys that matter only if a site is slow or fails.
COHORT_TIMING_KEYS = (
    "deadline_seconds",
    "round_seconds",
    "straggler_factor",
    "late",
    "patience_seconds",
    "reconnect_seconds",
    "wait_for",
)


class Runtime(Enum):
    """The ways to run a plan in a simulation, fastest first."""

    IN_PROCESS = auto()
    VIRTUAL_TIME = auto()
    LOCAL_FEDERATION = auto()


def choose_runtime(plan: Plan, fleet: Fleet | None) -> Runtime:
    """Return the fastest runtime that honours all of a plan's settings.

    Raises:
        ConfigError: The plan needs a runtime that cannot model the fleet.
    """
    if fleet is not None and plan.split is not None:
        raise ConfigError(
            "a fleet does not model the messages that split learning sends in every step, so its times would be wrong",
            hint="omit fleet",
        )
    if need := find_need_for_real_sites(plan, fleet):
        if fleet is not None:
            raise ConfigError(
                f"{need} needs a local federation, which runs in real time and cannot model a fleet", hint="omit fleet"
            )
        return Runtime.LOCAL_FEDERATION
    in_process = fleet is None and can_run_untimed(remove_protection(plan))
    return Runtime.IN_PROCESS if in_process else Runtime.VIRTUAL_TIME


def find_need_for_real_sites(plan: Plan, fleet: Fleet | None = None) -> str | None:
    """Name the setting that neither the in-process loop nor virtual time can emulate, if the plan has one."""
    if need := find_need_for_secure_aggregation(plan):
        return need
    if fleet is None and can_run_untimed(remove_protection(plan)):
        return None
    if plan.evaluation.is_pooled:
        return 'evaluation.protection = "masks" with these settings'
    if fleet is None and plan.training.steps == UNLIMITED_STEPS:  # steps would take no time, and never end
        return "training.max_seconds without epochs or steps"
    return None


def find_need_for_secure_aggregation(plan: Plan) -> str | None:
    """Name the setting with which secure aggregation changes the rule's result by more than rounding, if any."""
    if not plan.mode.hides_updates:
        return None
    secure = plan.secure
    needs = {
        "shared noise": plan.shares_noise,
        "distributed DP": secure.noise != "none",
        f'protection = "{plan.protection}"': not plan.mode.matches_plain_rule,
        "asynchronous secure aggregation": plan.coordinator != "synchronous",
        "central DP with secure aggregation": plan.site_privacy,
        "clipping under secure aggregation": secure.explicit_clip_norm,
        "compression.name with secure aggregation": plan.compressed_word_bits,
    }
    return next((need for need, applies in needs.items() if applies), None)


def can_run_untimed(plan: Plan) -> bool:
    """Return whether the plan can be simulated without the server's clock and database, or storage at the sites."""
    if plan.aggregator.buffers == "local":
        return False
    if plan.gossip is not None and (select_private_training(plan).measures(1) or plan.evaluation.protected):
        return False
    has_leader = plan.gossip is not None and plan.gossip.topology == "leader"
    return not (plan.coordinator == "asynchronous" or plan.mode.hides_updates or plan.site_privacy or has_leader)


def remove_protection(plan: Plan) -> Plan:
    """Return the plan with plain updates in place of secure aggregation."""
    if not plan.mode.hides_updates:
        return plan
    return plan.model_copy(update={"protection": "none", "secure": SecureAggregation()})


def describe_emulation(plan: Plan) -> Iterator[Notice]:
    """State that secure aggregation, if the plan has any, is replaced by the same rule on plain updates."""
    if plan.mode.hides_updates:
        text = f'protection = "{plan.protection}" was simulated as the same rule on plain, unquantised updates'
        yield Notice("secagg_not_simulated", text, "info")


def describe_idle_keys(plan: Plan, runtime: Runtime) -> Iterator[Notice]:
    """Name the plan's time limits and retries, which have no effect in a simulation without a fleet."""
    keys = [f"cohort.{key}" for key in COHORT_TIMING_KEYS if getattr(plan.cohort, key) != getattr(Cohort(), key)]
    if plan.max_failed_rounds != Plan.model_fields["max_failed_rounds"].default:
        keys.append("max_failed_rounds")
    if runtime is Runtime.VIRTUAL_TIME and plan.training.max_seconds is not None:
        keys.append("training.max_seconds")
    if keys:
        text = f"Without a fleet, no simulated site is slow or offline, so {', '.join(keys)} had no effect."
        yield Notice("timing_not_simulated", text, "info")
    if plan.cohort.over_selection and runtime is not Runtime.LOCAL_FEDERATION:
        text = "Without a fleet, all sampled sites respond at once, so the extra ones of cohort.over_selection counted."
        yield Notice("over_selection_not_simulated", text, "info")
