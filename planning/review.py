"""A forecast of a site's objections to the aggregations of a plan, made by the checks that the site applies to each.

The forecast never replaces those checks: a site still verifies every descriptor.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import chain

from ..core.rounding import round_up
from ..errors import ConfigError, Objection, SiteVeto
from ..plan import Plan
from ..privacy.accounting.accountant import compute_privacy_loss
from ..privacy.accounting.calibration import find_noise_multiplier
from ..privacy.committee.upload_limits import RoundShape
from ..privacy.events import Gaussian
from ..privacy.mechanisms.central_dp import sampling_probability
from ..privacy.secagg.client.model_reuse import ModelUse, find_fixed_cohort, object_to_reuse
from ..privacy.secagg.parameters.colluders import MIN_HONEST, resolve_colluders
from ..privacy.secagg.parameters.descriptor import SessionDescriptor
from .consents import NO_DP
from .exposures import list_exposures
from .outline import RoundOutline, make_flat_layout, outline_cohort, outline_metrics_session, outline_session
from .requirements import STRICT_REQUIREMENTS, Requirements

_APPROVING = replace(STRICT_REQUIREMENTS, approves_studies=True, small_sums=True)  # the default site without its budget
_SIZES_TRIED = 16  # beyond the size that an objection names
_SMALL_MODEL = make_flat_layout(1000)  # a site's limits do not depend on the model


def review_training(
    site: Requirements,
    plan: Plan,
    num_sites: int,
    *,
    roster_size: int = 0,
    epsilon: float | None = None,
    earlier_uses: Sequence[ModelUse] = (),
) -> list[Objection]:
    """Return the objections to the size, mode and aggregation of a fitted plan's training rounds.

    The server falls back to equal weights and raises the colluders by itself, so neither is an objection.

    Args:
        num_sites: Number of sites that train. A run waits for the fewest that its plan allows.
        epsilon: The run's total ε at the site; None without DP-SGD.
        earlier_uses: The site's updates from the initial model in other runs.
    """

    def review(size: int) -> Iterator[Objection]:
        outline = outline_cohort(plan, size, _SMALL_MODEL)
        return _review_round(site, outline, max(roster_size, outline.num_sites), epsilon, earlier_uses)

    def suggest_buffer(objection: Objection) -> Objection:
        if plan.buffer is None or objection.rule != "sum/size" or objection.fix:
            return objection
        size = objection.sites_needed
        if size <= plan.fewest_updates:
            return objection
        fix = f"set buffer.size = {max(size, plan.buffer.size)} and secure.min_sites = {size}"
        return replace(objection, fix=fix)

    return _count_sites(lambda size: map(suggest_buffer, review(size)), num_sites, plan.cohort.fraction)


def review_evaluation(
    site: Requirements, plan: Plan, num_sites: int, *, roster_size: int = 0, needs_strict_sum: Callable[[int], bool]
) -> list[Objection]:
    """Return the objections to the size and the masked sum of a plan's evaluations, in which all sites take part.

    Args:
        needs_strict_sum: Returns whether the metrics rely on the masks, given the number of sites.
    """

    def review(size: int) -> Iterator[Objection]:
        yield from site.check_round(size, None)
        if not plan.evaluation.is_pooled:
            return
        roster, limits = max(roster_size, size), site.for_metrics(strict=needs_strict_sum(size))
        try:
            session = outline_metrics_session(_raise_colluders(site, plan, size, size, roster), size)
        except ConfigError as error:
            yield Objection("sum/size", f"the metrics cannot be masked: {error}", remedy="sites", sites_needed=size + 1)
            return
        for objection in limits.list_objections(session, roster):
            yield replace(objection, reason=f"in the masked sum of the metrics, {objection.reason}")

    num_sites = outline_cohort(plan, num_sites, _SMALL_MODEL).num_sites
    return [replace(objection, scope="evaluation") for objection in _count_sites(review, num_sites, 1.0)]


def list_strict_exposures(plan: Plan, num_sites: int = 0) -> dict[str, str]:
    """Return the exposures that a site which requires secure aggregation must accept when it approves a plan."""
    return list_exposures(_APPROVING, plan, num_sites)


def review_as_strict_site(plan: Plan, num_sites: int) -> list[Objection]:
    """Return the objections of a site that requires secure aggregation and sets no limit, once it has approved.

    The site does not consent to a study without DP, which it could do only if it had no budget.
    """
    site = replace(_APPROVING, accepted=frozenset(list_strict_exposures(plan, num_sites)) - {NO_DP})
    objections, epsilon = [], None
    if plan.example_privacy is not None:
        epsilon = plan.example_privacy.target_epsilon or math.inf
    if plan.trains:
        objections += review_training(site, plan, num_sites, epsilon=epsilon)
    if plan.evaluation.every:  # such a site would also send its metrics unmasked
        objections += review_evaluation(site, plan, num_sites, needs_strict_sum=lambda _: False)
    return objections


def check_earlier_noise(site: Requirements, earlier_uses: Sequence[ModelUse]) -> Iterator[Objection]:
    """Yield an objection to a DP-SGD update of a model from which the site has sent one without noise.

    The new updates estimate the old ones, so the server could subtract them from the old sum, which no ε covers.
    """
    exact = [use for use in earlier_uses if not use.noised]
    if exact and not site.consents_to_repeats(dp_sgd=True):
        reason = f"model-reused: this model was used without noise in round {exact[-1].round} of run {exact[-1].run}"
        yield object_to_reuse(reason, site.strict_key)


def check_total_epsilon(site: Requirements, run: str, compute_total: Callable[[], float]) -> Iterator[Objection]:
    """Yield an objection to DP-SGD from a model that ``run`` has used, unless a budget or a small ε covers its runs.

    The server can average repeats and subtract them from an earlier sum. The total would show the site's size, so the
    objection does not state it.
    """
    if site.allows_repeats(dp_sgd=True) or not site.allows_repeats(dp_sgd=True, epsilon=0.0):
        return
    if not site.trusts_own_noise(compute_total()):
        limit = min(site.sum_epsilon, site.committee_epsilon)
        reason = f"model-reused: this model was used in run {run}, and its runs would exceed ε = {limit:g} together"
        fix = (
            "lower privacy.target_epsilon, or start from another model (in a tabular plan, choose other features); "
            "otherwise the site sets a max_epsilon that covers all of its runs"
        )
        yield replace(object_to_reuse(reason, site.strict_key), fix=fix)


def _estimate_total(earlier: Sequence[ModelUse], epsilon: float, delta: float) -> float:
    """Compose the earlier runs and the planned one as two Gaussian mechanisms. Each round checks the exact total.

    The earlier ε is rounded, because a server could otherwise search for it with drafts.
    """
    runs = {use.run: use.events for use in earlier}
    spent = round_up(compute_privacy_loss(chain.from_iterable(runs.values()), delta).epsilon)
    if not 0 < min(spent, epsilon) <= max(spent, epsilon) < math.inf:
        return max(spent, epsilon)
    events = [Gaussian(noise_multiplier=find_noise_multiplier(one, delta, 1.0, 1)) for one in (spent, epsilon)]
    return max(spent, compute_privacy_loss(events, delta).epsilon)


def _review_round(
    site: Requirements,
    outline: RoundOutline,
    roster_size: int,
    epsilon: float | None,
    earlier_uses: Sequence[ModelUse],
) -> Iterator[Objection]:
    plan, size, session = outline.plan, outline.num_invited, None
    prepares = plan.buffer is not None and plan.mode.hides_updates
    announced = size
    if sampling_probability(plan) < 1:  # the size of a Poisson sample is secret
        announced = plan.cohort.count or size
    yield from site.check_round(announced, plan.protection, prepares=prepares, gossips=plan.gossip is not None)
    if not site.allows_mode(plan.protection) or not plan.mode.hides_updates:
        return
    yield from site.check_enforceable(plan.protection)
    if plan.mode.hides_model:  # the server has no sums to subtract
        return
    if plan.mode.uses_session:
        adapted = _raise_colluders(site, plan, size, outline.quorum, roster_size)
        try:
            session = outline_session(replace(outline, plan=adapted.model_copy(update={"algorithm": None})))
        except ConfigError:  # the server opens no such round, whatever the policy
            return
        objections = _check_sum(site, plan, session, roster_size, epsilon)
        if objections and not _check_sum(replace(site, small_sums=True), plan, session, roster_size, epsilon):
            remark = "with small_sums = true at the top of its policy.toml, the site would accept this noisy sum"
            objections = [replace(each, reason=f"{each.reason}; {remark}") for each in objections]
        yield from objections
    elif plan.protection == "committee":
        try:
            shape = RoundShape(plan.aggregator, outline.quorum, size, roster_size)
            site.choose_upload_limits(shape, None, lambda: epsilon)
        except SiteVeto as error:
            yield from error.objections
    if earlier_uses:
        sizes = range(min(size, plan.cohort.sites_needed), size + 1)  # some of the sites may be offline
        yield from _check_reuse(site, session, earlier_uses, sizes, roster_size, epsilon)


def _check_sum(
    site: Requirements, plan: Plan, session: SessionDescriptor, roster_size: int, epsilon: float | None
) -> list[Objection]:
    limits = site.for_training(noised=plan.noises_sum)
    if epsilon is not None:
        limits = site.for_training(noised=plan.noises_sum, dp_sgd=True, epsilon=epsilon)
    # ``check_round`` has judged the different models, and all updates of the outline are fresh.
    return replace(limits, mixed_models=True).list_objections(replace(session, staleness=()), roster_size)


def _check_reuse(
    site: Requirements,
    session: SessionDescriptor | None,
    earlier: Sequence[ModelUse],
    sizes: range,
    roster_size: int,
    epsilon: float | None,
) -> Iterator[Objection]:
    """Yield an objection unless some choice of participants lets the site train from the model again.

    Args:
        session: None under the committee, to which any site on the roster may contribute.
        sizes: The numbers of participants that the round can have.
        epsilon: The run's total ε, or None without DP-SGD.
    """
    if site.allows_repeats(dp_sgd=epsilon is not None, epsilon=epsilon or 0.0):
        estimate = partial(_estimate_total, earlier, epsilon or 0.0, site.delta)
        yield from list(check_earlier_noise(site, earlier)) or check_total_epsilon(site, earlier[-1].run, estimate)
        return
    limits = site.secure
    if session is not None and all(use.summed is not None for use in earlier):
        cohorts = {use.summed or frozenset() for use in earlier}
        can_match = len(cohorts) == 1 and len(cohorts.pop()) in sizes and bool(find_fixed_cohort(session))
        if limits.repeats == "same-participants" and can_match:
            return
        can_exclude = roster_size - sizes.start >= max(use.colluders for use in earlier) + limits.min_honest
        if can_exclude and len({use.work for use in earlier}) < limits.trainings_per_model:
            return
    reason = f"model-reused: this model was used in round {earlier[-1].round} of run {earlier[-1].run}"
    yield object_to_reuse(reason, site.find_key("trainings_per_model"))


def _raise_colluders(site: Requirements, plan: Plan, num_sites: int, quorum: int, roster_size: int) -> Plan:
    """Return the plan with the colluders that a server adopts for a site with ``colluding_all_but``."""
    if site.secure.colluding_all_but is None or plan.secure.colluders is not None:
        return plan
    colluders = roster_size - site.secure.colluding_all_but
    if colluders + MIN_HONEST > quorum or colluders <= resolve_colluders(plan, num_sites):
        return plan
    return plan.model_copy(update={"secure": plan.secure.model_copy(update={"colluders": colluders})})


def _count_sites(review: Callable[[int], Iterator[Objection]], num_sites: int, fraction: float) -> list[Objection]:
    """Return the objections at ``num_sites``. One asks for more sites only if that many end it under this plan."""

    def settle(objection: Objection) -> Objection:
        if objection.remedy != "sites":
            return objection
        for extra in range(_SIZES_TRIED):
            size = max(num_sites + 1, math.floor((objection.sites_needed + extra - 1) / fraction) + 1)
            if all(other.rule != objection.rule for other in review(size)):
                return replace(objection, sites_needed=size, fix=objection.fix or f"run the plan with {size} sites")
        fix = objection.fix or "the plan's [cohort], [buffer] or [secure] must allow larger rounds"
        return replace(objection, remedy="nothing", sites_needed=0, fix=fix)

    return [settle(objection) for objection in review(num_sites)]
