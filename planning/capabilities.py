"""Which settings combine with which coordinators and secure aggregation modes.

A setting states what it needs, and each coordinator and mode states what it provides. A new mode therefore supports
nothing until it says so. Limits on numbers, such as quorums, are functions of the mode.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Set
from dataclasses import dataclass
from enum import StrEnum

from ..aggregators.registry import aggregator_for
from ..algorithms.description import has_only_noised_uploads
from ..algorithms.registry import algorithm_for
from ..core.conflict import Conflict
from ..core.protections import Access, ProtectionMode
from ..plan import AggregatorPlan, FedAvg, Plan

_USE_ROBUST = 'set aggregator = { name = "robust" }'


class Coordination(StrEnum):
    """What a coordinator can provide. The value names it in messages."""

    GLOBAL_MODEL = "a model at the server"
    COHORT = "a cohort that is fixed before training"
    AGGREGATION = "one party that aggregates all updates"


@dataclass(frozen=True, slots=True)
class Provider:
    """A coordinator. A mode has the same attributes.

    Attributes:
        nature: A clause that explains why it provides no more.
    """

    name: str
    provides: Set[Coordination]
    nature: str


@dataclass(frozen=True, slots=True)
class Setting:
    """A setting that not every coordinator and mode supports.

    Attributes:
        name: A stable identifier.
        label: Its name in messages and in the reference.
        fix: What to change if something that it needs is missing.
    """

    name: str
    label: str
    is_used: Callable[[Plan], object]
    needs: Set[Coordination | Access]
    fix: str


def _index(*providers: Provider) -> dict[str, Provider]:
    return {provider.name: provider for provider in providers}


COORDINATORS = _index(
    Provider("synchronous", {*Coordination}, ""),
    Provider(
        "asynchronous",
        {Coordination.GLOBAL_MODEL, Coordination.AGGREGATION},
        "in an asynchronous run every idle site trains, and no round waits for a particular site",
    ),
    Provider("gossip", set(), "in a gossip run every connected site takes part, and mixes models with its neighbours"),
    Provider(
        "gossip-leader",
        {Coordination.AGGREGATION},
        "in a gossip run every connected site takes part, and the server holds no model",
    ),
)


def _samples_sites(plan: Plan) -> bool:
    return plan.cohort.fraction < 1 or plan.cohort.count is not None or plan.cohort.over_selection > 0


def _has_server_half(plan: Plan, *, noised: bool) -> bool:
    algorithm = algorithm_for(plan.algorithm)
    return algorithm is not None and algorithm.has_server_half() and has_only_noised_uploads(algorithm) == noised


SETTINGS = (
    Setting(
        "secure-aggregation",
        "secure aggregation",
        lambda plan: plan.mode.hides_updates,
        {Coordination.GLOBAL_MODEL},
        'set protection = "auto"',
    ),
    Setting(
        "encrypted-model",
        "protection 'homomorphic'",
        lambda plan: plan.mode.hides_model,
        {Coordination.COHORT},
        'set coordinator = "synchronous", without [buffer] or [gossip]',
    ),
    Setting(
        "sampling",
        "site sampling",
        _samples_sites,
        {Coordination.COHORT},
        "remove cohort.fraction, count and over_selection",
    ),
    Setting(
        "late-updates",
        'cohort.late = "keep"',
        lambda plan: plan.cohort.late == "keep",
        {Coordination.COHORT, Access.SINGLE_UPDATES},
        'set cohort.late = "drop"',
    ),
    Setting(
        "fedasync",
        "FedAsync",
        lambda plan: plan.buffer is not None and plan.buffer.algorithm == "fedasync",
        {Access.SINGLE_UPDATES},
        'set buffer.algorithm = "fedbuff"',
    ),
    Setting(
        "aggregator",
        "[aggregator]",
        lambda plan: plan.aggregator.model_copy(update={"buffers": "average"}) != AggregatorPlan(),
        {Coordination.AGGREGATION},
        f'{_USE_ROBUST}, which selects gossip.mixing = "clipped"',
    ),
    Setting(
        "robust-rule",
        "a robust rule",
        lambda plan: plan.aggregator.name != "mean",
        {Access.COMPARISON},
        'set protection = "auto"',
    ),
    Setting(
        "reference-site",
        "aggregator.reference",
        lambda plan: plan.aggregator.reference,
        {Coordination.COHORT, Access.SINGLE_UPDATES},
        _USE_ROBUST,
    ),
    Setting(
        "rule-history",
        "a rule that remembers each site's updates",
        lambda plan: aggregator_for(plan.aggregator).rule.reference == "history",
        {Coordination.GLOBAL_MODEL},
        _USE_ROBUST,
    ),
    Setting(
        "pre-aggregation",
        "aggregator.pre",
        lambda plan: plan.aggregator.pre,
        {Access.VECTORS},
        "remove aggregator.pre",
    ),
    Setting(
        "update-bound",
        "aggregator.clip_norm",
        lambda plan: plan.aggregator.clip_norm,
        {Access.CLIPPING},
        "remove aggregator.clip_norm",
    ),
    Setting(
        "reject-norm",
        "aggregator.reject_norm",
        lambda plan: plan.aggregator.reject_norm,
        {Access.NORMS},
        "remove aggregator.reject_norm",
    ),
    Setting(
        "example-weights",
        'aggregator.weighting = "examples"',
        lambda plan: plan.aggregator.weighting == "examples",
        {Access.EXAMPLE_WEIGHTS},
        "remove aggregator.weighting",
    ),
    Setting(
        "local-buffers",
        'aggregator.buffers = "local"',
        lambda plan: plan.aggregator.buffers == "local",
        {Coordination.GLOBAL_MODEL},
        'remove aggregator.buffers = "local"',
    ),
    Setting(
        "server-optimizer",
        "a server optimizer",
        lambda plan: plan.server_optimizer != FedAvg(),
        {Coordination.GLOBAL_MODEL, Access.MODEL},
        "remove [server_optimizer]",
    ),
    Setting(
        "server-half",
        "an algorithm's server half",
        lambda plan: _has_server_half(plan, noised=False),
        {Access.EXTRAS},
        'set protection = "masks" and aggregator = "mean", or choose another algorithm',
    ),
    Setting(
        "noised-server-half",
        "a server half whose uploads all have DP noise",
        lambda plan: _has_server_half(plan, noised=True),
        {Access.NOISED_EXTRAS},
        'set protection = "auto"',
    ),
    Setting(
        "central-dp",
        "central DP",
        lambda plan: plan.site_privacy,
        {Coordination.COHORT, Access.ONE_SUM},
        'use synchronous rounds with protection "none" or "masks", or set privacy.unit = "example"',
    ),
    Setting(
        "distributed-dp",
        "distributed DP (secure.noise)",
        lambda plan: plan.secure.noise != "none",
        {Access.MASKED_SUM},
        'set protection = "masks" with the mean, or remove secure.noise and use DP-SGD ([privacy])',
    ),
    Setting(
        "compression",
        "[compression]",
        lambda plan: plan.compresses,
        {Coordination.GLOBAL_MODEL},
        'remove [compression], and set gossip.mixing = "choco" and gossip.compression',
    ),
    Setting(
        "compression-at-server",
        "[compression]",
        lambda plan: plan.compresses,
        {Access.MODEL},
        "remove [compression]",
    ),
    Setting(
        "protected-evaluation",
        "masked evaluation",
        lambda plan: plan.evaluation.is_pooled,
        {Coordination.GLOBAL_MODEL},
        "remove evaluation.protection, and set evaluation.privacy if no exact metric may leave a site",
    ),
    Setting(
        "split-learning",
        "split learning",
        lambda plan: plan.split,
        {Coordination.COHORT, Access.SINGLE_UPDATES},
        'set coordinator = "synchronous" and protection = "none"',
    ),
)


def find_missing(setting: Setting, provider: Provider | ProtectionMode) -> Coordination | Access | None:
    """Return something that a setting needs and that a coordinator or mode lacks, or None if it supports it."""
    kind = Access if isinstance(provider, ProtectionMode) else Coordination
    return next((need for need in kind if need in setting.needs and need not in provider.provides), None)


def list_unsupported(plan: Plan) -> Iterator[Conflict]:
    """Yield a conflict for each setting that the plan's coordinator or mode does not support."""
    has_leader = plan.gossip is not None and plan.gossip.topology == "leader"
    providers = (COORDINATORS["gossip-leader" if has_leader else plan.coordinator], plan.mode)
    for setting in SETTINGS:
        for provider in providers:
            if (missing := find_missing(setting, provider)) and setting.is_used(plan):
                text = f"{setting.label} needs {missing}, but {provider.nature}: {setting.fix}"
                yield Conflict(f"{setting.name}/{provider.name}", text)
