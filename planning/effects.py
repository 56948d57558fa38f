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
from ..core import extensions
from ..core.conflict import Conflict
from ..core.notice import Notice
from ..plan import (
    MAX_EXAMPLES_OF_0_1,
    AggregatorPlan,
    Cohort,
    Evaluation,
    LocalTraining,
    Plan,
    RecipeKey,
    SecureAggregation,
)
from ..privacy.secagg.parameters.fixed_point import supports_fixed_point
from ..privacy.secagg.planning.session import is_example_weighted

Predicate = Callable[[Plan], object]

# The keys that are missing from a table that release 0.1.0 has serialised.
_ADDED_AFTER_0_1: dict[type[BaseModel], set[str]] = {
    Cohort: {"straggler_factor"},
    LocalTraining: {"schedule_span", "keep_optimizer_state", "parameters", "stated_defaults", "measured_columns"},
    SecureAggregation: {"min_honest", "max_word_bits"},
    Evaluation: {"privacy", "protection", "metrics"},
}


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


def _regroups(plan: Plan) -> bool:
    return plan.protection == "groups" or (plan.protection == "sketch" and plan.secure.fallback == "groups")


def _reveals_group_sums(plan: Plan) -> bool:
    return _regroups(plan) or (
        plan.protection == "shares" and plan.aggregator.name in extensions.frozen_modes.GROUPED_RULES
    )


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


_SUMS = 'a mode that sums the updates, such as protection = "masks"'
_EVALUATES = Condition(lambda plan: plan.evaluation.every, "evaluation.every = 1 or more")
_ADAPTS_CLIPPING = _equals("privacy.clipping", "adaptive")
_ADDS_NOISE = _equals("protection", "masks", "groups", protects=_always)

CONDITIONS = {
    "cohort.over_selection": Condition(
        lambda plan: plan.cohort.count or plan.cohort.fraction < 1, "cohort.count or cohort.fraction"
    ),
    "cohort.straggler_factor": Condition(
        lambda plan: plan.cohort.round_seconds is None, "a plan without cohort.round_seconds"
    ),
    "buffer.mixing": _equals("buffer.algorithm", "fedasync"),
    "buffer.exponent": _equals("buffer.staleness", "polynomial"),
    "buffer.slope": _equals("buffer.staleness", "hinge"),
    "buffer.grace": _equals("buffer.staleness", "hinge"),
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
    "secure.scale": Condition(lambda plan: plan.mode.uses_session, _SUMS),
    "secure.max_word_bits": Condition(supports_fixed_point, 'protection = "masks" or "groups" without DP noise'),
    "secure.examples_per_weight": Condition(is_example_weighted, 'protection = "masks" with example weights'),
    "secure.min_sites": Condition(_has_secure_aggregation, "secure aggregation"),
    "secure.min_honest": Condition(
        lambda plan: plan.protection == "masks" or _pools_metrics(plan),
        'protection = "masks"',
        # The other modes that sum the updates always have three honest sites in a sum.
        protects=lambda plan: not plan.mode.uses_session and plan.secure.min_honest > 2,
    ),
    "secure.colluders": Condition(lambda plan: plan.mode.uses_session or _pools_metrics(plan), _SUMS, protects=_always),
    "secure.group_size": Condition(
        _reveals_group_sums, 'a mode that reveals group sums, such as protection = "groups"', protects=_always
    ),
    "secure.regroup": Condition(_regroups, 'protection = "groups"'),
    "secure.wrong_holders": _equals("protection", "sketch", "shares", protects=lambda plan: plan.secure.wrong_holders),
    "secure.dropouts": _equals("protection", "sketch", "shares"),
    "secure.strict": Condition(
        lambda plan: plan.protection == "sketch",
        'protection = "sketch" ("shares" always proves the norm)',
        protects=lambda plan: plan.secure.strict and plan.protection != "shares",
    ),
    "secure.packing": _equals("protection", "shares"),
    "secure.fallback": Condition(
        lambda plan: plan.protection == "sketch" and plan.buffer is None,
        'synchronous rounds with protection = "sketch"',
    ),
    "secure.noise": _ADDS_NOISE,
    "secure.noise_multiplier": _ADDS_NOISE,
    "privacy.quantile": _ADAPTS_CLIPPING,
    "privacy.clip_learning_rate": _ADAPTS_CLIPPING,
    "privacy.clipper": Condition(lambda _: False, "a site of release 0.1.0"),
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
    if not given >= table.model_dump().keys() - adaptive - {"defaulted"} - _ADDED_AFTER_0_1.get(type(table), set()):
        return changed | {key for key in given if getattr(table, key) not in (None, "none", False, 0)}
    if isinstance(table, AggregatorPlan) and table.max_examples == MAX_EXAMPLES_OF_0_1:
        changed.remove("max_examples")
    # Serialisation keeps track of the adaptive keys, except in release 0.1.0, whose plans have all that it knew.
    return changed if given >= adaptive - _ADDED_AFTER_0_1[SecureAggregation] else changed | (given & adaptive)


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


def warn_of_ignored_protection(plan: Plan) -> Iterator[Notice]:
    """Warn of keys that submission refuses, in a run that an earlier release accepted."""
    if keys := [key for key in _list_ineffective(plan, list_stated_keys(plan)) if _protects(plan, key)]:
        yield Notice(
            "protection_without_effect", f"This run lacks protection that its plan asks for. {_describe(keys)}"
        )


def _list_ineffective(plan: Plan, stated: Collection[str]) -> list[str]:
    return [key for key, condition in CONDITIONS.items() if key in stated and not condition.holds(plan)]


def _protects(plan: Plan, key: str) -> bool:
    """Any key of ``[secure]`` suggests that the author relies on secure aggregation."""
    return (key.startswith("secure.") and not _has_secure_aggregation(plan)) or bool(CONDITIONS[key].protects(plan))


def _describe(keys: Collection[str]) -> str:
    return " ".join(f"{key} has no effect: it needs {CONDITIONS[key].needs}." for key in keys)
