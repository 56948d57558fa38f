"""Named policy profiles: the keys that each writes to ``policy.toml``, and who can then learn what."""

from __future__ import annotations

from collections.abc import MutableMapping
from typing import Any, Final

from ...errors import ConfigError
from ...plan import MIN_MASKED_SITES
from ...planning.consents import CONSENTS
from .schema import Policy

NUM_HONEST: Final = 3  # sites that the profile "competitors" assumes not to collude with the server
_PROTECTIONS: Final = {"secure": ("masks", "committee"), "competitors": ("masks",)}
_ORDER: Final = ("open", "secure", "competitors")


def find_profile(policy: Policy) -> str:
    """Return the strictest profile whose claims hold for a policy, which its owner may have edited."""
    secure, modes = policy.secure, set(policy.protections)
    is_hidden = secure.min_survivors >= 5 and secure.min_honest >= NUM_HONEST and secure.colluding_percent >= 20
    has_exceptions = policy.peers or policy.list_consents() & {each.key for each in CONSENTS if each.voids_profile}
    if not is_hidden or has_exceptions or not modes <= {*_PROTECTIONS["secure"]}:
        return "open"
    return "competitors" if secure.colluding_all_but == NUM_HONEST and "committee" not in modes else "secure"


def apply_profile(document: MutableMapping[str, Any], policy: Policy, profile: str) -> None:
    """Tighten ``document``, which holds ``policy``, to a profile.

    Raises:
        ConfigError: The policy is already stricter.
    """
    if _ORDER.index(profile) < _ORDER.index(present := find_profile(policy)):
        raise ConfigError(
            f"the site has the profile {present!r}, which {profile!r} would weaken",
            hint="if that is intended, edit protections and [secure] in policy.toml",
        )
    if profile != "open":
        document["protections"] = [mode for mode in _PROTECTIONS[profile] if mode in policy.protections]
    # A profile only tightens a policy, and only a lenient one has accepted small sums so far.
    is_lenient = all(policy.for_task(task).relaxed for task in ("", *policy.tasks))
    if profile == "secure" and is_lenient:
        document.setdefault("small_sums", True)
    if profile == "competitors":
        document.pop("small_sums", None)
        document.setdefault("secure", {})
        document["secure"]["colluding_all_but"] = NUM_HONEST


def describe_profile(policy: Policy, task: str | None = None) -> list[str]:
    """Return a heading, three lines on who can learn what, and what a run needs.

    Args:
        task: The only task to describe. It may require secure aggregation at a site that otherwise does not.
    """
    profile, own = find_profile(policy), policy.for_task(task) if task else policy
    heading = f"Profile {profile}: who can learn what"
    models = "  Other sites: the global models, which can reveal records unless the run uses differential privacy."
    if profile == "open" and ("none" in own.protections or policy.peers):
        return [
            heading,
            "  The server: this site's update, example count and metrics, unless the plan uses secure aggregation.",
            "  The server with other sites: the same. The server chooses the plan, so this site relies on it.",
            models,
        ]
    committee = " Any two committee candidates can read the update." * ("committee" in own.protections)
    key_holder = " In a homomorphic run, one site or the submitter is enough." * ("homomorphic" in own.protections)
    if profile == "open":
        noised = ", with this site's DP noise" if task and policy.has_budget(task) else ""
        return [
            heading,
            f"  The server: aggregates of updates{noised}. A small or robust aggregate can expose this site's.",
            f"  The server with other sites: at worst this site's update{noised}.{key_holder}{committee}",
            models,
        ]
    is_pooled = task is not None and not policy.allows_plain_metrics(task)
    metrics = "" if is_pooled or not policy.evaluate else ", and this site's evaluation metrics and their example count"
    is_noised = bool(policy.tasks) and all(
        policy.limits_of(policy.dataset_of(name)).forbids_exact_metrics for name in policy.tasks
    )
    if metrics and is_noised:
        metrics = ", and this site's metrics with noise"
    needs = 'Runs need protection = "auto" in the plan, a signed roster and five sites'
    if profile == "secure":
        relies_on_noise = "committee" in own.protections or policy.small_sums
        noisy = ", or at worst this site's with DP-SGD noise" * relies_on_noise
        if policy.for_training(task or "", dp_sgd=True, epsilon=0.0).count_needed() == MIN_MASKED_SITES:
            needs += ", or three with DP-SGD"
        elif "committee" in own.protections:
            needs += ", or four with DP-SGD and a robust rule"
        return [
            heading,
            f"  The server: aggregates of five or more updates{noisy}{metrics}.",
            f"  The server with two sites: masked sums of three or more other updates{noisy}.{committee}",
            models,
            f"{needs}.",
        ]
    return [
        heading,
        f"  The server: sums over all sites on the roster{metrics}.",
        "  The server with all sites but three: the sum of those three sites' updates.",
        models,
        f"{needs}. The rule must be the mean, and every site on the roster must take part in every round.",
        "A tabular plan must also set secure.colluders to the number of sites minus 3.",
    ]
