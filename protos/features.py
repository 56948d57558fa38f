"""The features that depend on a site's installation or policy. Sites list theirs in ``Hello.features``."""

from __future__ import annotations

from ..core.extensions import TABULAR_TASK
from ..plan import Plan
from .messages import Assignment, Hello

ACCEPTS_CODE = "accepts-code"  # the feature of a site that considers the code that a study brings
COLLUDING_ALL_BUT = "colluding-all-but:"  # followed by that key's value in the site's policy
HOMOMORPHIC = "homomorphic"  # the feature of a site that has TenSEAL


def list_required_features(settings: Plan | Assignment) -> dict[str, str]:
    """Return the features that a site needs for a plan or an assignment, each with its name in messages."""
    required = {}
    if settings.algorithm is not None:
        required[f"algorithm:{settings.algorithm.name}"] = f"the algorithm {settings.algorithm.name!r}"
    if settings.protection == "homomorphic":
        required[HOMOMORPHIC] = "homomorphic encryption (the extra [homomorphic])"
    # Patches and the choices of "auto" are optional.
    if settings.compression is not None and settings.compression.name not in ("none", "auto"):
        required[f"compression:{settings.compression.name}"] = f"the codec {settings.compression.name!r}"
    return required


def offers_task(hello: Hello, task: str) -> bool:
    """Return whether a site has a task, or may get it from a study."""
    return any(offer.name == task for offer in hello.tasks) or (ACCEPTS_CODE in hello.features and task != TABULAR_TASK)


def mixes_by_agreement(plan: Plan) -> bool:
    """Return whether each site of a gossip run applies the rule "agreement" to the models that it receives."""
    if plan.gossip is None or plan.algorithm is None:
        return False
    return plan.gossip.mixing == "clipped" and plan.is_tuned and "units" in plan.algorithm.options


def find_colluding_all_but(hello: Hello) -> int | None:
    """Return the ``secure.colluding_all_but`` that a site has announced, if any."""
    values = (one.removeprefix(COLLUDING_ALL_BUT) for one in hello.features if one.startswith(COLLUDING_ALL_BUT))
    return min((int(value) for value in values if value.isdecimal() and len(value) <= 9), default=None)


def describe_missing_features(settings: Plan | Assignment, hello: Hello) -> str:
    """Return what a site lacks and how to fix that, or "" if it can take part."""
    missing = [text for feature, text in list_required_features(settings).items() if feature not in hello.features]
    if not missing:
        return ""
    return f"the site lacks {' and '.join(missing)}: install the package that provides it there, and restart the site"
