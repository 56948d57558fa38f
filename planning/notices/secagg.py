"""Notices, shown to a run's operator, that state what secure aggregation protects and what it does not."""

from __future__ import annotations

from collections.abc import Iterator

from ...core.extensions import TABULAR_TASK
from ...core.notice import Notice
from ...core.parameters import STATISTICS
from ...plan import DEFAULT_MIN_SITES, Plan
from ...privacy.secagg.planning.session import is_example_weighted
from .committee import describe_committee


def describe_sum(num_sites: int) -> str:
    """Return what the server learns about masked updates."""
    return f"their sum over at least {num_sites} sites"


def describe_protection(plan: Plan) -> Iterator[Notice]:
    """Yield the guarantees and limits of a plan's secure aggregation mode."""
    if not plan.mode.hides_updates:
        return
    if plan.mode.hides_model:
        yield from _describe_encryption(plan)
        return
    committee = plan.protection == "committee"
    if committee:
        yield from describe_committee(plan)
    elif plan.mode.uses_session:
        yield from _describe_sums(plan)
    visible = ["the aggregate and the models", "who took part", "each site's step count"]
    if is_example_weighted(plan):
        visible.append(
            "what example weights reveal if updates take few values, such as each site's gradient signs after one step "
            "of Adam (sites that require secure aggregation can make the run use equal weights)"
        )
    if _reveals_sizes(plan):
        visible.append("each site's training set size, which its reported ε shows approximately")
    if plan.evaluation.every and not plan.evaluation.is_pooled:
        kind = "noised" if plan.evaluation.privacy or plan.example_privacy else "exact"
        visible.append(f"each site's {kind} evaluation metrics (see evaluation.protection)")
    yield Notice(
        "secagg_not_protected",
        f"Secure aggregation does not hide: {'; '.join(visible)}; an update that dominates the sum; the difference "
        'between sums over different sets of sites. A site with the profile "open" trusts the server to follow the '
        "protocol.",
        "info",
    )
    if not committee:
        yield from _check_sums(plan)
    if plan.buffer is not None:
        yield Notice(
            "secagg_mixed_models",
            "Asynchronous updates start from different models, so a malicious server could choose models that isolate "
            'one update. If you do not trust the server, set coordinator = "synchronous".',
        )


def _reveals_sizes(plan: Plan) -> bool:
    """Return whether a site's ε depends on its size. The tabular task calibrates every site to one noisy average."""
    is_tabular = plan.task == TABULAR_TASK and STATISTICS in plan.training.parameters
    return plan.example_privacy is not None and not is_tabular


def _describe_encryption(plan: Plan) -> Iterator[Notice]:
    yield Notice(
        "homomorphic_trust",
        "The server sees neither updates nor trained models. The submitter and every site of the run hold the key, and "
        "any key holder who colludes with the server reads every update. The server can also send a key holder one "
        "site's ciphertext as if it were the sum: foedus does not decrypt it, but the holder could. Each site must add "
        '"homomorphic" to protections in its policy.',
        "info",
    )
    visible = ["the initial model, including a decrypted model that is submitted again", "who took part"]
    if _reveals_sizes(plan):
        visible.append("each site's training set size, which its reported ε shows approximately")
    if plan.evaluation.every:
        visible.append("the evaluation metrics of each model (see evaluation.protection and evaluation.every)")
    yield Notice("secagg_not_protected", f"Encryption does not hide from the server: {'; '.join(visible)}.", "info")


def _describe_sums(plan: Plan) -> Iterator[Notice]:
    fewest = plan.secure.min_sites
    colluders = "a fifth (rounded up)" if plan.secure.colluders is None else plan.secure.colluders
    yield Notice(
        "secagg_protected",
        f"Secure aggregation hides the sites' individual updates. The server sees "
        f"{describe_sum(fewest)}. This assumes that at most {colluders} of a round's "
        "sites collude with the server.",
        "info",
    )


def _check_sums(plan: Plan) -> Iterator[Notice]:
    fewest = plan.secure.min_sites
    if fewest < DEFAULT_MIN_SITES:
        yield Notice(
            "secagg_small_cohort",
            f"Secure aggregation may run with only {fewest} sites, and then any {fewest - 1} of them can compute the "
            "remaining site's update. If you have more sites, raise secure.min_sites.",
        )


def check_plan_precision(plan: Plan) -> Iterator[Notice]:
    """Report the differences from plain FedAvg that follow from the plan alone."""
    if not plan.mode.uses_session or plan.site_privacy is not None or plan.shares_noise:
        return
    if plan.aggregator.name == "mean" and plan.aggregator.weighting is None and not is_example_weighted(plan):
        yield Notice(
            "secagg_equal_weights",
            "with secure.noise, sites are not weighted by their example counts; set aggregator.weighting = "
            '"uniform" to confirm',
        )
    if plan.secure.noise != "none":
        yield Notice(
            "secagg_clipping_unreported",
            f"distributed DP clips updates to norm {plan.secure.clip_norm:g} (secure.clip_norm); sites do not "
            "report whether they clipped, because the guarantee would not cover that",
            "info",
        )
