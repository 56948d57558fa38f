"""What the sites' reviews mean for a run."""

import pytest
from foedus.errors import Objection
from foedus.plan import Plan
from foedus.privacy.secagg.client.model_reuse import object_to_reuse
from foedus.protos.messages import StudyReview
from foedus.protos.wire import site_message_from_pb, site_message_to_pb
from foedus.server.studies.verdict import find_exposure, judge_reviews, list_possible
from plain_runs import plain_keys

SHA256 = "ab" * 32
NO_METRICS = Objection("evaluation/not-private", "exact metrics", scope="evaluation")
REVIEWS = {
    "y": StudyReview("r", SHA256, (), "exact"),
    "b": StudyReview("r", SHA256, (), "private", has_budget=True),
    "n": StudyReview("r", SHA256, (Objection("policy/protection", "plain updates", fix="use masks"),)),
    "q": StudyReview("r", SHA256, (Objection("labels/conflict", "other class numbers"),)),
    "t": StudyReview("r", SHA256, (Objection("policy/hours", "night", remedy="time"),)),
    "e": StudyReview("r", SHA256, (NO_METRICS,)),
    "E": StudyReview("r", SHA256, (NO_METRICS,), has_budget=True),
    "0": StudyReview("r", SHA256, has_budget=True),  # its task has no held-out data
}


def judge(answers, keys=(), **options):
    """Each letter is a site's review, and "?" stands for a site without one."""
    plan = Plan.model_validate(
        plain_keys({"name": "p", "task": "t", "rounds": 2, "training": {"steps": 1}, **dict(keys)})
    )
    sites = {f"s{index}": letter for index, letter in enumerate(answers)}
    return judge_reviews(plan, {site: REVIEWS[one] for site, one in sites.items() if one != "?"}, sites, **options)


@pytest.mark.parametrize(
    ("answers", "cohort", "state"),
    [
        ("yyy", {}, "accepted"),
        ("ynn", {}, "accepted"),
        ("nnn", {}, "refused"),
        ("yyn", {"minimum": 3}, "refused"),
        ("yyn", {"minimum": 3, "quorum": 2}, "accepted"),
        ("y?n", {"minimum": 2}, "accepted"),
        ("yn", {"minimum": 3}, "accepted"),  # it waits for more sites to enrol
        ("bbn", {}, "accepted"),
        ("bbbq", {}, "refused"),
        ("bbbq", {"minimum": 3}, "accepted"),
        ("yyyq", {}, "accepted"),
        ("bbnn", {}, "refused"),
        ("bbnn", {"minimum": 2}, "accepted"),
        ("yyt", {}, "waiting"),
        ("yyt", {"quorum": 2}, "accepted"),
        ("yyt", {"count": 3, "quorum": 2}, "accepted"),
        ("ytn", {"quorum": 2}, "waiting"),
        ("EEE", {}, "refused"),
        ("E0", {}, "refused"),
        ("EEy", {}, "accepted"),
        ("EE?", {}, "accepted"),
        ("eee", {}, "accepted"),
        ("000", {}, "accepted"),
    ],
)
def test_verdict(answers, cohort, state):
    assert judge(answers, {"cohort": cohort}).state == state


@pytest.mark.parametrize(("num_sites", "state"), [(5, "refused"), (10, "refused"), (11, "accepted")])
def test_a_plan_without_a_stated_size_does_not_lose_a_tenth_of_its_sites(num_sites, state):
    fitted = {"cohort": {"minimum": 4}}  # as by secure aggregation
    assert judge("n".ljust(num_sites, "b"), fitted, waits_for_all=True).state == state


def test_a_run_under_way_goes_on_without_metrics_or_half_of_its_sites():
    assert judge("EEE", is_starting=False).state == judge("bn", is_starting=False).state == "accepted"


def test_masked_metrics_need_enough_sites():
    masked = {"evaluation": {"protection": "masks"}}
    assert (judge("bbE", masked).state, judge("bbbE", masked).state) == ("refused", "accepted")


def test_the_reason_has_every_objection_once_with_its_fix():
    assert judge("nnt", {"cohort": {"minimum": 2}}).reason == (
        "the run needs 2 of its 3 sites, but 2 refused it: "
        "s0, s1 (SiteVeto: plain updates; use masks); s2 (SiteVeto: night)"
    )


@pytest.mark.parametrize(
    ("needs", "possible"), [((0, 0, 4, 4), "abcd"), ((0, 0, 4, 5), "ab"), ((0, 3, 3, 9), "abc"), ((5, 5, 5, 5), "")]
)
def test_a_site_that_wants_more_sites_counts_only_if_there_can_be_that_many(needs, possible):
    objections = [(Objection("policy/sites", "few", remedy="sites", sites_needed=one),) * bool(one) for one in needs]
    reviews = {site: StudyReview("r", SHA256, one) for site, one in zip("abcd", objections, strict=True)}
    assert list_possible("abcd", reviews) == set(possible)


def test_many_objections_to_the_evaluation_cannot_hide_a_refusal_on_the_wire():
    review = StudyReview("r", SHA256, (NO_METRICS,) * 100 + (Objection("policy/x", "a\x1b[2Jb", sites_needed=3),))
    received = site_message_from_pb(site_message_to_pb(review))
    assert not received.accepts
    assert received.objections[0] == Objection("policy/x", "a [2Jb", sites_needed=3)


@pytest.mark.parametrize(("summed", "is_exposed"), [("ab", True), ("a", False), ("b", False)])
def test_a_run_does_not_go_on_without_a_site_of_its_models_earlier_sum(summed, is_exposed):
    reviews = {"a": REVIEWS["y"], "b": StudyReview("r", SHA256, (object_to_reuse("used", ""),))}
    assert bool(find_exposure(reviews, [("first", set(summed))])) == is_exposed
