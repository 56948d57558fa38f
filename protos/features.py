"""The level and the optional features that a plan requires. Sites list their features in ``Hello.features``."""

from __future__ import annotations

from ..models.structure import DEBIASED, OTHER_HEAD
from ..plan import AGREEMENT, AggregatorPlan, Plan
from .levels import Level, find_first_level, find_level
from .messages import SHARED_NOISE, SPLIT_LEARNING, Assignment, Hello

AUTO_COMPRESSION = "auto-compression"  # the feature of a site that reports downloads and follows a chosen codec
COLLUDING_ALL_BUT = "colluding-all-but:"  # followed by that key's value in the site's policy
HOMOMORPHIC = "homomorphic"  # the feature of a site that has TenSEAL
OPTIMIZER_STATE = "optimizer-state"  # the feature of a site that follows training.keep_optimizer_state
SAME_CODE = "same-code"  # the feature of a site that checks Assignment.code_sha256

PRIVATE_COORDINATORS = "support for privacy.tune and evaluation.privacy under this coordinator"


def list_required_features(settings: Plan | Assignment) -> dict[str, str]:
    """Return the features that a site needs for a plan or an assignment, each with its name in messages."""
    required = {}
    if settings.algorithm is not None:
        required[f"algorithm:{settings.algorithm.name}"] = f"the algorithm {settings.algorithm.name!r}"
    if settings.protection == "homomorphic":
        required[HOMOMORPHIC] = "homomorphic encryption (the extra [homomorphic])"
    if settings.shares_noise:
        required[SHARED_NOISE] = "shared noise"
    if settings.training.keep_optimizer_state:
        required[OPTIMIZER_STATE] = "support for training.keep_optimizer_state"
    if isinstance(settings, Plan) and settings.cohort.same_code:
        required[SAME_CODE] = "support for cohort.same_code"
    if settings.split is not None:
        required[SPLIT_LEARNING] = "split learning"
    # Patches and the choices of "auto" are optional.
    if settings.compression is not None and settings.compression.name not in ("none", "auto"):
        required[f"compression:{settings.compression.name}"] = f"the codec {settings.compression.name!r}"
    return required


def list_required_levels(settings: Plan | Assignment) -> dict[str, Level]:
    """Return the level that each part of private training needs at the sites, by its name in messages."""
    required = {}
    if has_noise_units(settings):
        required["support for robust rules in the coordinates of DP-SGD"] = Level.V0_4
    if _needs_private_coordinator(settings):
        required[PRIVATE_COORDINATORS] = Level.V0_4
    if isinstance(settings, Plan) and needs_short_rounds(settings):
        required["support for the schedule of this run"] = max(Level.V0_5, find_rule_level(settings.aggregator))
    if _get_structure(settings).endswith(DEBIASED):
        required["support for the clipping of this run"] = Level.V0_6
    if isinstance(settings, Plan) and _chooses_layers(settings):
        required["support for the choice of the layers that train"] = Level.V0_6
    if OTHER_HEAD.search(_get_structure(settings)):
        required["support for the head of this model"] = Level.V0_7
    return required


def find_required_level(plan: Plan) -> Level:
    """Return the lowest level at which a site can follow a plan's private training."""
    return max(list_required_levels(plan).values(), default=Level.V0_1)


def find_rule_level(rule: AggregatorPlan) -> Level:
    """Return the lowest level that has a plan's version of the rule "agreement", or the first level for other rules."""
    if rule.name != AGREEMENT:
        return Level.V0_1
    if not rule.parameters:
        return Level.V0_4
    version = rule.parameters.get("version", 1)
    return max(Level.V0_5, find_first_level(lambda choices: choices.rule_version == version))


def has_noise_units(settings: Plan | Assignment) -> bool:
    """Return whether the sites upload their updates in units of their noise."""
    algorithm = settings.algorithm
    return algorithm is not None and algorithm.name == "auto-tune" and "units" in algorithm.options


def _chooses_layers(plan: Plan) -> bool:
    privacy = plan.example_privacy
    return privacy is not None and (privacy.layers != "auto" or privacy.head_schedule is not None)


def _get_structure(settings: Plan | Assignment) -> str:
    algorithm = settings.algorithm
    if algorithm is None or algorithm.name != "auto-tune":
        return ""
    return str(algorithm.options.get("structure", ""))


def needs_short_rounds(plan: Plan) -> bool:
    """Return whether a plan has a schedule, a model structure or a use of "agreement" that release 0.4.0 lacks."""
    if plan.is_tuned and plan.algorithm is not None and "structure" in plan.algorithm.options:
        return True
    if plan.aggregator.name == AGREEMENT and plan.aggregator.parameters:
        return True
    if plan.aggregator.name == AGREEMENT and plan.coordinator != "synchronous":
        return True
    if mixes_by_agreement(plan):
        return True
    privacy = plan.example_privacy
    if privacy is not None and (privacy.tunes("distance") or privacy.tunes("rounds")):
        return True
    if privacy is not None and privacy.tunes("proximal_scale"):
        return True
    return plan.evaluation.first or plan.evaluation.favour_last


def mixes_by_agreement(plan: Plan) -> bool:
    """Return whether each site of a gossip run applies the rule "agreement" to the models that it receives."""
    if plan.gossip is None or plan.algorithm is None:
        return False
    return plan.gossip.mixing == "clipped" and plan.is_tuned and "units" in plan.algorithm.options


def _needs_private_coordinator(settings: Plan | Assignment) -> bool:
    """Return whether a run is tuned and not synchronous, or is a gossip run with private evaluation."""
    is_tuned = settings.algorithm is not None and settings.algorithm.name == "auto-tune"
    is_private = settings.evaluation is not None and settings.evaluation.privacy is not None
    if isinstance(settings, Assignment):
        return settings.peers is not None and (is_tuned or is_private)
    if settings.gossip is not None:
        return is_tuned or is_private
    return is_tuned and settings.buffer is not None


def find_colluding_all_but(hello: Hello) -> int | None:
    """Return the ``secure.colluding_all_but`` that a site has announced, if any."""
    values = (one.removeprefix(COLLUDING_ALL_BUT) for one in hello.features if one.startswith(COLLUDING_ALL_BUT))
    return min((int(value) for value in values if value.isdecimal() and len(value) < 10), default=None)


def describe_missing_features(settings: Plan | Assignment, hello: Hello) -> str:
    """Return what a site lacks and how to fix that, or "" if it can take part."""
    missing = [text for feature, text in list_required_features(settings).items() if feature not in hello.features]
    missing += [text for text, level in list_required_levels(settings).items() if find_level(hello) < level]
    if not missing:
        return ""
    fix = "upgrade foedus or install the package that provides it" if hello.features else "upgrade foedus"
    return f"the site lacks {' and '.join(missing)}: {fix} there, and restart the site"
