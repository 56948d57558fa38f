"""Whether a run can go ahead, given its sites' reviews. Real runs and dry runs both decide here, without I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Literal

from ...core.review_rules import BUDGET_RESERVED, MODEL_REUSED
from ...core.site_names import MAX_NAMED
from ...errors import Objection
from ...plan import Cohort, Plan
from ...planning.sampling import count_sites_to_answer
from ...protos.messages import StudyReview
from ...protos.objections import LABELS_CONFLICT, list_lasting, list_refusing
from ..monitoring.refusals import group_sites

_REPAIRABLE = ("review/", "labels/", "base/", BUDGET_RESERVED)  # prefixes of rules


@dataclass(frozen=True, slots=True)
class Verdict:
    """The decision on a run after its sites' reviews. ``reason`` names the sites, their objections and the fixes."""

    state: Literal["accepted", "waiting", "refused"]
    reason: str = ""


def judge_reviews(
    plan: Plan,
    reviews: Mapping[str, StudyReview],
    sites: Collection[str],
    *,
    is_starting: bool = True,
    waits_for_all: bool = False,
) -> Verdict:
    """Decide on a run among ``sites``. One without a review, which may be offline or old, is assumed to accept.

    ``waits_for_all`` says that the plan's author stated no size, although fitting the plan may have set one.
    """
    reviews = {site: review for site, review in reviews.items() if site in sites}
    refusing = {site: review for site, review in reviews.items() if refuses(review)}
    waiting = {site: review for site, review in reviews.items() if not review.accepts and site not in refusing}
    willing = set(sites) - refusing.keys()
    obstacle = _find_obstacle(plan, reviews, willing, refusing.keys(), is_starting, waits_for_all)
    if obstacle:
        return Verdict("refused", f"{obstacle}: {format_objections(reviews)}")
    if not waiting:
        return Verdict("accepted")
    if expects_all(plan.cohort) or len(willing - waiting.keys()) < count_sites_to_answer(plan):
        return Verdict("waiting", f"waiting for {format_objections(waiting)}")
    return Verdict("accepted")


def find_exposure(reviews: Mapping[str, StudyReview], earlier: Iterable[tuple[str, Collection[str]]]) -> str:
    """Return why a run must not go on without the sites that refuse to reuse its model, or "".

    Args:
        earlier: Each run that has securely aggregated updates of the model, with the sites in that aggregate.
    """
    refusing = {site for site, review in reviews.items() if any(one.rule == MODEL_REUSED for one in review.objections)}
    willing = {site for site, review in reviews.items() if not refuses(review)}
    for run, sites in earlier:
        if not refusing.isdisjoint(sites) and not willing.isdisjoint(sites):
            return (
                f"{', '.join(sorted(refusing & {*sites}))} refused to train again from a model of run {run} "
                "(model-reused), and a sum of the other sites would reveal their earlier updates by subtraction: "
                "start from another model, or ask them about secure.repeat_starts in their policy.toml"
            )
    return ""


def refuses(review: StudyReview) -> bool:
    """Return whether a site stays out of a run until someone changes the plan, the policy or the federation."""
    return bool(list_lasting(review.objections))


def is_blocked(review: StudyReview) -> bool:
    """Return whether a site that has approved a run lacks only a repair, or the budget that others reserve."""
    if all(one.rule == "policy/hours" for one in list_refusing(review.objections)):
        return False
    return all(one.rule.startswith(_REPAIRABLE) for one in list_lasting(review.objections))


def select_holders(reviews: Iterable[StudyReview], runs: Iterable[str]) -> frozenset[str]:
    """Return those of ``runs`` whose reservations these reviews name as an obstacle."""
    objections = (one for review in reviews for one in list_refusing(review.objections))
    text = " ".join(one.reason for one in objections if one.rule == BUDGET_RESERVED)
    return frozenset(run for run in runs if run in text)


def expects_all(cohort: Cohort) -> bool:
    """Return whether a plan is meant to have every site in every round."""
    if cohort.wait_for != "auto":
        return cohort.wait_for == "all"
    return cohort.quorum is None and cohort.count is None and cohort.fraction == 1 and not cohort.over_selection


def states_no_size(cohort: Cohort) -> bool:
    """Return whether a plan does not say with how few sites it may run."""
    return expects_all(cohort) and cohort.minimum == 1


def count_needed(plan: Plan) -> int:
    """Return the number of sites without which no round opens."""
    return max(plan.cohort.sites_needed, plan.fewest_updates)


def list_possible(sites: Collection[str], reviews: Mapping[str, StudyReview]) -> set[str]:
    """Return the sites that may yet take part. One that only wants more sites counts if there can be that many."""
    needs: dict[str, int] = {}
    for site in sites:
        lasting = list_lasting(reviews[site].objections) if site in reviews else ()
        if all(one.remedy == "sites" for one in lasting):
            needs[site] = max((one.sites_needed for one in lasting), default=0)
    while max(needs.values(), default=0) > len(needs):
        needs = {site: needed for site, needed in needs.items() if needed <= len(needs)}
    return set(needs)


def needs_new_review(review: StudyReview | None, reviewed_size: int, size: int) -> bool:
    """Return whether a site must review a run for another number of sites. Fewer would only add to its objections."""
    if review is not None and refuses(review):
        return size > reviewed_size
    return size != reviewed_size


def format_objections(reviews: Mapping[str, StudyReview]) -> str:
    """Format the sites' objections, such as "anna, bert (SiteVeto: …)". Equal ones appear once."""
    objecting = sorted(site for site, review in reviews.items() if review.objections)
    pairs = [(site, describe_objections([one])) for site in objecting[:MAX_NAMED] for one in reviews[site].objections]
    text = "; ".join(f"{sites} ({reason})" for sites, reason in group_sites(pairs))
    if len(objecting) > MAX_NAMED:
        return f"{text} and {len(objecting) - MAX_NAMED} more"
    return text


def describe_objections(objections: Iterable[Objection]) -> str:
    """Return one site's objections with their fixes."""
    return "; ".join(f"{one.code}: {one}" for one in objections)


def _find_obstacle(
    plan: Plan,
    reviews: Mapping[str, StudyReview],
    willing: Collection[str],
    refusing: Collection[str],
    is_starting: bool,
    waits_for_all: bool,
) -> str:
    total, needed = len(willing) + len(refusing), count_sites_to_answer(plan)
    # A federation that is too small anyway waits for more sites.
    if len(willing) < needed and count_needed(plan) <= total:
        return f"the run needs {needed} of its {total} sites, but {len(refusing)} refused it"
    if plan.aggregator.reference in refusing:
        return "the run's reference site refused it"
    if not is_starting:
        return ""
    accepted = {site: review for site, review in reviews.items() if site in willing}
    spends_budget = any(review.has_budget for review in accepted.values())
    # A budget is spent for good. A plan that states no size was not written to lose a tenth of its sites, and one
    # that only states a minimum of 1 was not written to lose half.
    # Nor should it lose a site to a question about class numbers, which one line answers.
    has_question = any(one.rule == LABELS_CONFLICT for site in refusing for one in reviews[site].objections)
    are_too_many = (10 if waits_for_all else 2) * len(refusing) >= total
    if spends_budget and (waits_for_all or states_no_size(plan.cohort)) and (has_question or are_too_many):
        return (
            f"{len(refusing)} of {total} sites refused the run, which would spend the others' privacy budgets; to go "
            "on without them, list them in the plan's cohort.exclude"
        )
    needs_metrics = spends_budget or plan.evaluation.privacy is not None or not plan.trains
    if needs_metrics and _yields_no_metrics(plan, accepted, willing):
        return "no metrics would come of the run"
    return ""


def _yields_no_metrics(plan: Plan, reviews: Mapping[str, StudyReview], sites: Collection[str]) -> bool:
    """Return whether objections leave too few sites to evaluate. A task without held-out data is no objection."""
    if not any(one.scope == "evaluation" for review in reviews.values() for one in review.objections):
        return False
    silent = [site for site, review in reviews.items() if review.metrics == "none"]
    needed = plan.secure.min_sites if plan.evaluation.is_pooled else 1
    return len(sites) - len(silent) < needed <= len(sites)
