"""Which keys of a plan take effect.

Every key is listed here, and a test compares the list with ``Plan``. A key without effect is refused if it asks for
privacy or robustness that the run would lack. Otherwise it gets a warning.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from typing import get_args

from pydantic import BaseModel

from ..aggregators.registry import aggregator_for
from ..algorithms.private_training.selection import select_private_training
from ..core.conflict import Conflict
from ..core.notice import Notice
from ..plan import LocalTraining, Plan, RecipeKey, SecureAggregation

Predicate = Callable[[Plan], object]


@dataclass(frozen=True, slots=True)
class Condition:
    """The condition under which a key takes effect.

    Attributes:
        needs: The condition in words, to follow "it needs".
        protects: Whether the key asks for privacy or robustness that this plan lacks without it.
    """

    holds: Predicate
    needs: str
    protects: Predicate = lambda _: False


def _always(_: Plan) -> bool:
    return True


def _pools_metrics(plan: Plan) -> bool:
    return plan.evaluation.is_pooled


def _has_secure_aggregation(plan: Plan) -> bool:
    return plan.mode.hides_updates or _pools_metrics(plan)


def _clips_at_sites_or_server(plan: Plan) -> bool:
    at_server = plan.site_privacy.clip_norm if plan.site_privacy else plan.aggregator.clip_norm
    return plan.mode.uses_session or plan.secure.clip_norm == at_server


def _weights_by_examples(plan: Plan) -> bool:
    """The mean also weights the metrics by examples, whatever the weights of the updates."""
    return plan.aggregator.name == "mean" or aggregator_for(plan.aggregator).weighting == "examples"


def _may_have_optimizer_state(plan: Plan) -> bool:
    """A task may bring its own optimizer, unless tuning replaces it."""
    return bool(plan.training.momentum) or not select_private_training(plan).replaces_optimizer


def _equals(key: str, *values: str, protects: Predicate = lambda _: False) -> Condition:
    """Return the condition that another key has one of the values."""

    def holds(plan: Plan) -> bool:
        table, _, name = key.rpartition(".")
        return getattr(getattr(plan, table) if table else plan, name) in values

    return Condition(holds, f"{key} = " + " or ".join(f'"{value}"' for value in values), protects)


_SUMS = 'protection = "masks"'
_EVALUATES = Condition(lambda plan: plan.evaluation.every, "evaluation.every = 1 or more")
_ADDS_NOISE = _equals("protection", "masks", protects=_always)

CONDITIONS = {
    "cohort.over_selection": Condition(
        lambda plan: plan.cohort.count or plan.cohort.fraction < 1, "cohort.count or cohort.fraction"
    ),
    "cohort.straggler_factor": Condition(
        lambda plan: plan.cohort.round_seconds is None, "a plan without cohort.round_seconds"
    ),
    "buffer.mixing": _equals("buffer.algorithm", "fedasync"),
    "gossip.degree": _equals("gossip.topology", "random-regular"),
    "gossip.peers": _equals("gossip.topology", "random-peer"),
    "gossip.group_size": _equals("gossip.topology", "groups"),
    "gossip.compression": _equals("gossip.mixing", "choco"),
    "gossip.step_size": _equals("gossip.mixing", "choco"),
    "gossip.clip": _equals("gossip.mixing", "clipped", protects=_always),
    "gossip.liars": Condition(
        lambda plan: plan.gossip and plan.gossip.mixing == "clipped" and plan.gossip.clip is None,
        'gossip.mixing = "clipped" without gossip.clip',
        protects=lambda plan: plan.gossip and plan.gossip.mixing != "clipped",
    ),
    "training.schedule_span": Condition(
        lambda plan: plan.training.schedule != "constant" or plan.training.warmup_steps,
        "training.schedule or training.warmup_steps",
    ),
    "training.keep_optimizer_state": Condition(
        _may_have_optimizer_state, 'an optimizer with state, but privacy.tune = "auto" trains with plain SGD'
    ),
    "aggregator.max_examples": Condition(
        lambda plan: _weights_by_examples(plan) and not plan.shares_noise and not plan.mode.hides_model,
        'the mean or aggregator.weighting = "examples", without shared noise or homomorphic encryption',
    ),
    "aggregator.buckets": Condition(
        lambda plan: "bucketing" in plan.aggregator.pre, '"bucketing" in aggregator.pre', protects=_always
    ),
    "secure.clip_norm": Condition(_clips_at_sites_or_server, _SUMS, protects=_always),
    "secure.min_sites": Condition(_has_secure_aggregation, "secure aggregation"),
    "secure.min_honest": Condition(
        lambda plan: plan.protection == "masks" or _pools_metrics(plan),
        _SUMS,
        protects=lambda plan: not plan.mode.uses_session and plan.secure.min_honest > 2,
    ),
    "secure.colluders": Condition(lambda plan: plan.mode.uses_session or _pools_metrics(plan), _SUMS, protects=_always),
    "secure.noise": _ADDS_NOISE,
    "secure.noise_multiplier": _ADDS_NOISE,
    "evaluation.first": _EVALUATES,
    "evaluation.favour_last": _EVALUATES,
    "evaluation.metric": _EVALUATES,
    "evaluation.goal": _EVALUATES,
    "evaluation.protection": _EVALUATES,
    "evaluation.metrics": _EVALUATES,
    "evaluation.privacy": _EVALUATES,
}


def list_stated_keys(plan: Plan) -> frozenset[str]:
    """Return the keys that the plan's author has set, of those for which it matters whether they are set.

    Serialisation writes out all keys, so only values other than the defaults count in a table that has all of them.
    """
    stated = set()
    for name in {key.partition(".")[0] for key in CONDITIONS}:
        if (table := getattr(plan, name)) is not None:
            stated |= {f"{name}.{key}" for key in _list_stated(table)}
    training = {f"training.{key}" for key in get_args(RecipeKey) if plan.training.states(key)}
    minimum = {"cohort.minimum"} if "minimum" in _list_stated(plan.cohort) else set()
    return frozenset(stated & CONDITIONS.keys() | training | minimum)


def record_stated_defaults(plan: Plan, stated: Collection[str]) -> Plan:
    """Record the ``stated`` training keys that hold their default, which sites could not tell from unset ones."""
    training, fields = plan.training, LocalTraining.model_fields
    keys = [key for key in get_args(RecipeKey) if f"training.{key}" in stated]
    defaults = tuple(key for key in keys if getattr(training, key) == fields[key].default)
    if defaults == training.stated_defaults:
        return plan
    return plan.model_copy(update={"training": training.model_copy(update={"stated_defaults": defaults})})


def _list_stated(table: BaseModel) -> set[str]:
    fields, given = type(table).model_fields, table.model_fields_set
    changed = {key for key, value in table if value != fields[key].get_default(call_default_factory=True)}
    adaptive = set(table.adaptive_keys) if isinstance(table, SecureAggregation) else set()
    if not given >= table.model_dump().keys() - adaptive - {"defaulted", "name"}:  # a default rule has no name
        return changed | {key for key in given if getattr(table, key) not in (None, "none", False, 0)}
    return changed | (given & adaptive)  # serialisation keeps track of the adaptive keys


def check_protective_keys(plan: Plan, stated: Collection[str]) -> Iterator[Conflict]:
    """Refuse the ``stated`` keys that ask for privacy or robustness, but have no effect in a fitted plan."""
    keys = [key for key in _list_ineffective(plan, stated) if _protects(plan, key)]
    keys = [key for key in keys if CONDITIONS[key] is not _ADDS_NOISE]  # a mode without noise refuses them itself
    if secure := [key for key in keys if key.startswith("secure.") and not _has_secure_aggregation(plan)]:
        text = f"{', '.join(secure)} would have no effect, because the plan has no secure aggregation"
        hint = 'set protection = "auto", or remove [secure]' if plan.gossip is None else "remove [secure]"
        yield Conflict("no-effect/secure", text, hint)
    for key in keys:
        if key not in secure:
            text = f"{key} would have no effect, because it needs {CONDITIONS[key].needs}"
            yield Conflict(f"no-effect/{key}", text, f"change that, or remove {key}")


def warn_of_other_keys(plan: Plan, stated: Collection[str]) -> Iterator[Notice]:
    """Warn of the ``stated`` keys that have no effect in a fitted plan, and are not refused."""
    if keys := [key for key in _list_ineffective(plan, stated) if not _protects(plan, key)]:
        yield Notice("keys_without_effect", _describe(keys))


def _list_ineffective(plan: Plan, stated: Collection[str]) -> list[str]:
    return [key for key, condition in CONDITIONS.items() if key in stated and not condition.holds(plan)]


def _protects(plan: Plan, key: str) -> bool:
    """Any key of ``[secure]`` suggests that the author relies on secure aggregation."""
    return (key.startswith("secure.") and not _has_secure_aggregation(plan)) or bool(CONDITIONS[key].protects(plan))


def _describe(keys: Collection[str]) -> str:
    return " ".join(f"{key} has no effect: it needs {CONDITIONS[key].needs}." for key in keys)
