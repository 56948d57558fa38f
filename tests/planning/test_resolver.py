"""``resolve`` fits a plan to its rule and federation, and refuses what cannot take effect."""

import json

import pytest
from foedus.core.configuration import validate
from foedus.errors import ConfigError
from foedus.plan import Plan
from foedus.planning.notices.sources import list_plan_notices
from foedus.planning.outline import make_flat_layout
from foedus.planning.resolver import resolve
from foedus.stored_plans import read_stored_plan
from ordinary_settings import BASE, NUM_SITES, list_plans
from plan_keys import with_keys

MEDIAN = {"aggregator.name": "median"}
ASYNCHRONOUS = {"coordinator": "asynchronous", "buffer.size": 5}
LEADER = {"coordinator": "gossip", "gossip.topology": "leader"}
CENTRAL_DP = {"privacy.unit": "site", "privacy.noise_multiplier": 1.0}
COMMITTEE = {"protection": "auto", "aggregator.name": "trimmed-mean", "aggregator.f": 1}


def make_plan(changes):
    return validate(Plan, with_keys(BASE, changes), "plan")


def refuse(changes, num_sites=NUM_SITES):
    with pytest.raises(ConfigError) as raised:
        resolve(make_plan(changes), num_sites)
    return raised.value


def list_warnings(spec):
    return {notice.code: notice.text for notice in spec.notices if notice.level == "warning"}


def test_one_error_lists_every_conflict():
    error = refuse(ASYNCHRONOUS | CENTRAL_DP | {"cohort.count": 3, "secure.colluders": 1})
    assert {"sampling/asynchronous", "central-dp/asynchronous", "no-effect/secure"} <= set(error.rules)
    assert all(words in str(error) for words in ("site sampling", "central DP", "secure.colluders"))


@pytest.mark.parametrize(
    ("changes", "rule"),
    [
        ({"secure.noise": "skellam", "secure.noise_multiplier": 1.0}, "distributed-dp/none"),
        ({"secure.min_sites": 5}, "no-effect/secure"),
        (COMMITTEE | {"secure.clip_norm": 1.0}, "no-effect/secure.clip_norm"),
        (COMMITTEE | {"secure.colluders": 2}, "no-effect/secure.colluders"),
        ({"coordinator": "gossip", "gossip.liars": 1}, "no-effect/gossip.liars"),
        (MEDIAN | {"aggregator.buckets": 2}, "no-effect/aggregator.buckets"),
    ],
)
def test_protection_without_effect_is_refused(changes, rule):
    assert rule in refuse(changes).rules


@pytest.mark.parametrize(
    "turn_off",
    [
        lambda plan: plan.model_copy(update={"protection": "none"}),
        lambda plan: Plan(**dict(plan) | {"protection": "none"}),
    ],
    ids=["copied", "validated"],
)
def test_turning_masks_off_drops_only_the_derived_limits(turn_off):
    masked = {"protection": "masks", "cohort.minimum": 3}
    derived = make_plan(masked)
    assert (derived.secure.min_sites, derived.secure.min_honest) == (3, 2)
    assert derived == Plan.model_validate_json(derived.model_dump_json())
    assert resolve(turn_off(derived), 3) == resolve(make_plan({"cohort.minimum": 3}), 3)

    stated = make_plan(masked | {"secure.min_sites": 3})
    edited = derived.model_copy(update={"secure": derived.secure.model_copy(update={"min_sites": 4})})
    for plan in (stated, edited):
        with pytest.raises(ConfigError, match=r"secure\.min_sites would have no effect"):
            resolve(turn_off(plan), 3)


def test_other_keys_without_effect_get_a_warning():
    spec = resolve(make_plan(ASYNCHRONOUS | {"buffer.mixing": 0.6}), NUM_SITES)
    assert "buffer.mixing has no effect" in list_warnings(spec)["keys_without_effect"]
    assert not list_warnings(resolve(make_plan(ASYNCHRONOUS), NUM_SITES))


@pytest.mark.parametrize("codec", ["top-k", "random-k"])
def test_a_codec_that_saves_nothing_gets_a_warning(codec):
    plan = make_plan({"compression.name": codec, "rounds": 10})
    assert "compression_without_effect" in list_warnings(resolve(plan, NUM_SITES, make_flat_layout(100)))
    assert not list_warnings(resolve(plan, NUM_SITES, make_flat_layout(10_000)))


def test_adaptive_clipping_is_refused_if_every_site_would_fail():
    adaptive = {"privacy.unit": "example", "privacy.noise_multiplier": 1.0, "privacy.clipping": "adaptive"}
    assert refuse(adaptive | {"training.batch_size": 10}).rules == ("dp-sgd/adaptive-clipping",)
    assert resolve(make_plan(adaptive | {"training.batch_size": 11}), NUM_SITES).obstacle is None


def test_a_retired_plan_has_no_notices_and_does_not_resolve():
    values = make_plan({}).model_dump(mode="json") | {"protection": "groups"}
    stored = read_stored_plan(json.dumps(values))
    assert list_plan_notices(stored) == []
    with pytest.raises(ConfigError, match='cannot run, because its plan sets protection = "groups"'):
        resolve(stored, NUM_SITES)


@pytest.mark.parametrize("coordinator", [{}, ASYNCHRONOUS, LEADER], ids=["synchronous", "asynchronous", "leader"])
@pytest.mark.parametrize(("name", "needed"), [("trimmed-mean", 3), ("multi-krum", 5)])
def test_the_quorum_fits_a_rule_with_f(coordinator, name, needed):
    plan = make_plan(coordinator | {"aggregator.name": name, "aggregator.f": 1})
    assert resolve(plan, NUM_SITES).plan.fewest_updates == needed


@pytest.mark.parametrize(("size", "num_sites", "quorum"), [(3, 3, 3), (4, 9, 3), (5, 5, 3), (5, 6, 5), (9, 9, 7)])
def test_an_asynchronous_median_outvotes_the_fastest_sites(size, num_sites, quorum):
    plan = make_plan(ASYNCHRONOUS | MEDIAN | {"buffer.size": size})
    assert resolve(plan, num_sites).plan.fewest_updates == quorum


def test_a_median_of_too_few_is_refused_or_warned_of():
    assert refuse(ASYNCHRONOUS | MEDIAN | {"buffer.size": 2}).rules == ("aggregator/round-size",)
    assert "rule_not_robust" in list_warnings(resolve(make_plan(MEDIAN), 2))
    explicit = resolve(make_plan(ASYNCHRONOUS | MEDIAN | {"cohort.quorum": 1}), NUM_SITES)
    assert explicit.plan.fewest_updates == 1
    assert "rule_not_robust" in list_warnings(explicit)


@pytest.mark.parametrize("protection", ["none", "masks"])
@pytest.mark.parametrize("privacy", [{}, CENTRAL_DP], ids=["plain", "central-dp"])
@pytest.mark.parametrize("key", ["aggregator.clip_norm", "secure.clip_norm"])
def test_any_key_gives_the_update_bound(protection, privacy, key):
    plan = resolve(make_plan({"protection": protection, key: 0.25} | privacy), NUM_SITES).plan
    table = plan.site_privacy or (plan.secure if protection == "masks" else plan.aggregator)
    assert table.clip_norm == 0.25


def test_only_different_update_bounds_are_refused():
    masked = CENTRAL_DP | {"protection": "masks", "privacy.clip_norm": 0.25}
    assert resolve(make_plan(masked), NUM_SITES).plan.secure.clip_norm == 0.25
    assert resolve(make_plan(masked | {"secure.clip_norm": 0.25}), NUM_SITES).plan.site_privacy.clip_norm == 0.25
    assert "update-bound/differs" in refuse(masked | {"secure.clip_norm": 0.5}).rules


@pytest.mark.parametrize("other", [{"protection": "masks"}, COMMITTEE, ASYNCHRONOUS, {"algorithm.name": "scaffold"}])
def test_late_updates_give_way(other):
    spec = resolve(make_plan(other | {"cohort.late": "keep"}), NUM_SITES)
    assert spec.plan.cohort.late == "drop"
    assert "late_updates_adjusted" in list_warnings(spec)


def test_central_dp_samples_the_enrolled_sites():
    assert resolve(make_plan(CENTRAL_DP), 9).plan.cohort.count == 9
    assert resolve(make_plan(CENTRAL_DP | {"cohort.fraction": 0.5}), 9).plan.cohort.count == 5


def test_a_resolved_plan_resolves_to_itself():
    resolved = 0
    for name, values in list_plans().items():
        try:
            plan = resolve(validate(Plan, values, name), NUM_SITES).plan
        except ConfigError:
            continue
        stored = Plan.model_validate_json(plan.model_dump_json())
        assert resolve(stored, NUM_SITES).plan.model_dump() == stored.model_dump(), name
        resolved += 1
    assert resolved > 150


def test_a_small_federation_is_not_advised_a_quorum_that_it_cannot_reach():
    def advise(changes, num_sites):
        (text,) = (one.text for one in resolve(make_plan(changes), num_sites).notices if one.code == "rule_not_robust")
        return text

    assert advise(MEDIAN, 2).endswith("takes 3 sites: the plan has only 2.")
    assert advise(MEDIAN | {"cohort.quorum": 2}, 5).endswith("set cohort.quorum to 3 or more.")
