"""Registry of built-in and third-party aggregation rules.

A package adds a rule with an entry point in the group ``foedus.aggregators``. The entry point's name is the rule's
name. Its object is called with the rule's options and must return a ``Rule``.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from importlib.metadata import entry_points
from typing import Any, Literal

import numpy as np

from ..core.name_lookup import nearest, require_parameters
from ..errors import ConfigError
from ..plan import ROBUST, AggregatorPlan
from .aggregator import Aggregator
from .preaggregation import Bucketing, NearestNeighbourMixing
from .protocols import Rule
from .rule_input import Mixing
from .rules.agreement import Agreement
from .rules.bulyan import Bulyan, BulyanSelection
from .rules.centered_clipping import CenteredClipping
from .rules.coordinatewise import MeanAroundMedian, Median, TrimmedMean
from .rules.dnc import DivideAndConquer
from .rules.fltrust import FLTrust
from .rules.foolsgold import FoolsGold
from .rules.geometric_median import GeometricMedian
from .rules.krum import Krum, MultiKrum
from .rules.mda import MinimumDiameter
from .rules.mean import Mean

GROUP = "foedus.aggregators"

_RULES: dict[str, Callable[..., Rule]] = {
    "mean": Mean,
    "krum": Krum,
    "multi-krum": MultiKrum,
    "bulyan": Bulyan,
    "bulyan-selection": BulyanSelection,
    "median": Median,
    "trimmed-mean": TrimmedMean,
    "meamed": MeanAroundMedian,
    "geometric-median": GeometricMedian,
    "centered-clipping": CenteredClipping,
    "mda": MinimumDiameter,
    "dnc": DivideAndConquer,
    "fltrust": FLTrust,
    "foolsgold": FoolsGold,
    "agreement": Agreement,
}
_PRE = ("nnm", "bucketing")
# Options of `rule` that apply to every aggregation rule.
_COMMON_OPTIONS = ("weighting", "max_examples", "pre", "buckets", "clip_norm", "reject_norm")


def rule(
    name: str,
    *,
    weighting: Literal["examples", "uniform"] | None = None,
    max_examples: int | None = None,
    pre: Sequence[str] = (),
    buckets: int = 2,
    clip_norm: float | None = None,
    reject_norm: float | None = None,
    **parameters: Any,
) -> Aggregator:
    """Create an aggregator by name, as in ``rule("krum", f=1)(updates_ND).update_D``.

    Built-in rules take precedence over those of other packages.

    Args:
        name: Name of the rule, such as "mean", "median" or "multi-krum".
        weighting: Weight updates by example count or equally. Defaults to "examples" for the mean and "uniform" for
            other rules, because a Byzantine site can report any count.
        max_examples: Cap on the example count of each update.
        pre: Pre-aggregation steps in order of application: "nnm", "bucketing" or both.
        buckets: Bucket size: the number of updates averaged into each bucket.
        clip_norm: L2 norm to which larger updates are scaled down.
        reject_norm: L2 norm above which an update is excluded.
        parameters: Options of the rule itself, such as ``f``, the number of Byzantine sites to tolerate.

    Raises:
        ConfigError: The rule is unknown, or an option is unknown or invalid.
    """
    factory = _RULES.get(name) or _load_entry_point(name)
    parameters = {key: value.item() if isinstance(value, np.generic) else value for key, value in parameters.items()}
    require_parameters(f"aggregator {name!r}", factory, parameters, beside=_COMMON_OPTIONS)
    instance = factory(**parameters)
    if not isinstance(instance, Rule) or not hasattr(instance, "__dataclass_fields__"):
        raise ConfigError(
            f"aggregator {name!r} is a {type(instance).__name__}, which is not a rule",
            hint="return a dataclass that implements PlainRule, DistanceRule or SampleRule",
        )
    return Aggregator(
        name=name,
        rule=instance,
        weighting=weighting or ("examples" if isinstance(instance, Mean) else "uniform"),
        max_examples=max_examples,
        pre=tuple(_create_pre_step(step, instance, buckets) for step in ((pre,) if isinstance(pre, str) else pre)),
        clip_norm=clip_norm,
        reject_norm=reject_norm,
    )


def list_rules() -> tuple[str, ...]:
    """Return the names of the built-in rules."""
    return tuple(_RULES)


def aggregator_for(plan: AggregatorPlan) -> Aggregator:
    """Create the aggregator that a plan's ``[aggregator]`` table describes.

    Raises:
        ConfigError: The rule is unknown, or an option is unknown or invalid.
    """
    options = plan.model_dump(include={"f", "m", "iterations", "clip", "selections", "coordinates"}, exclude_none=True)
    return rule(
        plan.name,
        weighting=plan.weighting,
        max_examples=plan.max_examples,
        pre=plan.pre,
        buckets=plan.buckets,
        clip_norm=plan.clip_norm,
        reject_norm=plan.reject_norm,
        **options,
        **plan.parameters,
    )


def _create_pre_step(name: str, rule: Rule, buckets: int) -> Mixing:
    match name:
        case "nnm":
            f = None if isinstance(rule, Mean) else rule.f
            if f is None:  # every mixture would be the mean of all updates, including Byzantine ones
                raise ConfigError(
                    "nearest-neighbour mixing (nnm) needs f, the number of Byzantine sites",
                    hint="use a robust rule and set its f",
                )
            return NearestNeighbourMixing(f)
        case "bucketing":
            return Bucketing(buckets)
        case _:
            raise ConfigError(f"there is no pre-aggregation {name!r}", hint=nearest(name, _PRE))


def _load_entry_point(name: str) -> Callable[..., Rule]:
    plugins = entry_points(group=GROUP)
    if name not in plugins.names:
        if name == ROBUST:
            raise ConfigError(
                'aggregator "robust" selects a rule from a plan, and there is no plan here',
                hint='use rule("geometric-median", f=1, smoothing="auto"), or rule("agreement", f=1) with DP-SGD',
            )
        names = sorted({ROBUST, *_RULES, *plugins.names})
        raise ConfigError(f"there is no aggregator {name!r}", hint=nearest(name, names))
    try:
        factory: Callable[..., Rule] = plugins[name].load()
    except Exception as error:
        raise ConfigError(f"aggregator {name!r} cannot be loaded: {type(error).__name__}: {error}") from error
    is_factory = inspect.isfunction(factory) or inspect.isclass(factory)
    if not is_factory:
        raise ConfigError(
            f"aggregator {name!r} is a {type(factory).__name__}, expected a class or function that makes a rule"
        )
    return factory
