"""One line selects a coordinator or a rule, and submission fills in the rest."""

import numpy as np
import pytest
from foedus.aggregators import rule
from foedus.errors import ConfigError
from foedus.plan import Plan
from foedus.planning.check.verdict import resolve_or_suggest
from foedus.planning.resolver import resolve
from foedus.server.api.inputs import load_plan

QUICKSTART = {
    "name": "study",
    "task": "study",
    "protection": "auto",
    "aggregator": {"name": "robust"},
    "privacy": {"target_epsilon": 8.0},
}
MEAN = {"aggregator": {"name": "mean"}}
NO_DP = {"privacy": None, "rounds": 6, "training": {"epochs": 1}}


def fit(num_sites, **changes):
    """Resolve as a submitter does, and check that the server stores the same bytes from either form of the plan."""
    plan = Plan.model_validate(QUICKSTART | changes)
    spec = resolve(plan, num_sites)
    signed = spec.plan.model_dump_json()
    for sent in (plan.model_dump_json(), signed):
        assert resolve(Plan.model_validate_json(sent), num_sites).plan.model_dump_json() == signed
    spec.require_round()
    return spec


def find_notice(spec, code):
    return next((notice.text for notice in spec.notices if notice.code == code), "")


@pytest.mark.parametrize(
    ("num_sites", "changes", "size"),
    [
        (0, {}, 3),
        (3, {}, 3),
        (4, {}, 3),
        (4, MEAN, 3),
        (5, MEAN, 4),
        (7, MEAN, 6),
        (20, {}, 16),
        (5, MEAN | NO_DP, 5),
        (3, MEAN | {"protection": "none"}, 2),
        (3, {"aggregator": {"name": "median"}, "protection": "none"}, 3),
        (7, {"aggregator": {"name": "bulyan"}}, 7),
        (4, {"cohort": {"quorum": 4}}, 4),
        (6, MEAN | {"secure": {"min_sites": 6}}, 6),
    ],
)
def test_buffer_is_fitted_as_if_its_size_were_stated(num_sites, changes, size):
    fitted = fit(num_sites, coordinator="asynchronous", **changes)
    assert fitted.plan == fit(num_sites, coordinator="asynchronous", buffer={"size": size}, **changes).plan
    assert f"{size} sites" in find_notice(fitted, "buffer_selected")


@pytest.mark.parametrize(
    ("num_sites", "changes", "expected"),
    [
        (3, MEAN, ("full", "masked", 1)),
        (4, MEAN | NO_DP, ("full", "masked", 1)),
        (12, MEAN, ("groups", "masked", 1)),
        (4, {}, ("full", "clipped", 1)),
        (4, {"gossip": {"topology": "full"}, "rounds": 6}, ("full", "clipped", 1)),
        (16, {"aggregator": {"name": "robust", "f": 3}}, ("full", "clipped", 3)),
        (4, MEAN | {"protection": "none"}, ("full", "average", 1)),
        (4, MEAN | {"protection": "none", "gossip": {}}, ("ring", "average", 1)),
    ],
)
def test_gossip_follows_the_rule_and_the_protection(num_sites, changes, expected):
    plan = fit(num_sites, coordinator="gossip", **changes).plan
    assert (plan.gossip.topology, plan.gossip.mixing, plan.gossip.liars) == expected
    assert (plan.model_dump()["protection"], plan.aggregator.name) == ("none", "mean")


def test_leader_keeps_the_rule():
    plan = fit(5, coordinator="gossip", gossip={"topology": "leader"}, aggregator={"name": "krum"}).plan
    assert (plan.aggregator.name, plan.aggregator.f) == ("krum", 1)


@pytest.mark.parametrize(
    ("changes", "reader"),
    [({}, "neighbours"), (MEAN | {"gossip": {}}, "final merge"), ({"gossip": {"topology": "leader"}}, "leads a round")],
)
def test_unmasked_gossip_names_the_reader_and_needs_dp_sgd(changes, reader):
    assert reader in find_notice(fit(4, coordinator="gossip", **changes), "gossip_not_hidden")
    with pytest.raises(ConfigError, match=reader) as refusal:
        fit(4, coordinator="gossip", **changes, **NO_DP)
    assert refusal.value.rules == ("gossip/not-hidden",)


@pytest.mark.parametrize(
    ("num_sites", "gossip", "cause"),
    [(3, None, "gossip-sites"), (7, {}, "gossip"), (7, {"topology": "full", "mixing": "masked"}, "gossip")],
)
def test_robust_gossip_needs_an_honest_majority_of_neighbours(num_sites, gossip, cause):
    with pytest.raises(ConfigError) as refusal:
        fit(num_sites, coordinator="gossip", gossip=gossip)
    assert refusal.value.rules == (f"robust/{cause}",)


@pytest.mark.parametrize(
    ("changes", "nearest"),
    [
        (NO_DP | {"coordinator": "gossip"}, "remove coordinator"),
        ({"coordinator": "asynchronous", "cohort": {"count": 3}}, "remove cohort.count"),
    ],
)
def test_nearest_plan_keeps_the_protection_and_the_open_table(changes, nearest):
    with pytest.raises(ConfigError) as refusal:
        resolve_or_suggest(Plan.model_validate(QUICKSTART | changes), 4)
    assert refusal.value.hint.endswith(f"the nearest plan that can run: {nearest}")


def test_open_table_follows_a_change_of_coordinator():
    plan = Plan.model_validate(QUICKSTART | {"coordinator": "gossip"})
    changed, _ = load_plan(plan, "study", {"coordinator": "asynchronous"})
    assert resolve(changed, 4).plan == fit(4, coordinator="asynchronous").plan


@pytest.mark.parametrize(("name", "f"), [("trimmed-mean", 1), ("mda", 1), ("median", None), ("mean", None)])
def test_f_defaults_to_one_only_where_the_rule_needs_it(name, f):
    assert fit(5, aggregator={"name": name}).plan.aggregator.f == f


@pytest.mark.parametrize("name", ["krum", "multi-krum", "bulyan"])
def test_notice_counts_the_updates_that_the_rule_discards(name):
    result = rule(name, f=1)(np.random.default_rng(0).normal(size=(8, 5)).astype("float32"))
    notice = find_notice(fit(8, aggregator={"name": name}), "rule_discards_updates")
    assert f"discards {len(result.rejected)} of the 8 updates" in notice
