"""Runs of the geometric median, mixing and clipping with real sites, and the consent that strict sites give to them."""

from dataclasses import replace
from types import SimpleNamespace

import committee_task as reference
import numpy as np
import pytest
from committee_federation import make_plan
from committee_task import assert_close, follow
from foedus.plan import AggregatorPlan
from foedus.planning.check.verdict import check_plan
from foedus.privacy.committee.upload_limits import STRICT_UPLOAD_LIMITS, UploadLimits
from foedus.server.protection.committee.stages import find_unmet_limits
from local_committee import LocalCommittee, create_layout
from weighted_rules import clip, mix_neighbours, smoothed_median

pytestmark = pytest.mark.slow

SMOOTHED = {"parameters": {"smoothing": "auto"}}
STRICT = "\n[secure]\nmin_noise_multiplier = 0.0\n"  # setting any limit selects the strict limits
CONSENTING = STRICT + "[committee]\nallow_unequal_weights = true\n"
SCALES = {0: 0.5, 3: 2.0, 4: -5.0}


def make_median_plan(rounds=1, aggregator=SMOOTHED, **fields):
    return make_plan(
        "geometric-median", rounds, aggregator, **{"protection": "auto", "cohort": {"minimum": 5}} | fields
    )


def list_warnings(world, run):
    return [code for code, notice in world.notices(run).items() if notice.level != "info"]


@pytest.mark.sample
async def test_five_unequal_sites_with_default_policies(world):
    await world.set_up(5, scales=SCALES)
    run = await world.submit(make_median_plan(2))
    model = await world.finished(run)

    assert_close(model.trainable_D, follow(smoothed_median, 1, range(5), (1, 2), scales=SCALES))
    median = np.median([reference.compute_buffers(index, 2) for index in range(5)], axis=0)
    np.testing.assert_allclose(model.arrays()["running"], median, rtol=1e-6)
    weights = [part.weight for _, part in sorted(world.parts(run).items())]
    assert sum(weights) == pytest.approx(1)
    assert 0 < weights[4] < weights[0] / 4
    assert list_warnings(world, run) == []
    assert "committee_unequal_weights" in world.notices(run)


async def test_clipping_and_mixing_before_multi_krum(world):
    def rule(rows, f):
        return reference.multi_krum(mix_neighbours(clip(rows, 0.15), f), f)

    await world.set_up(5, scales=SCALES)
    run = await world.submit(make_plan("multi-krum", aggregator={"pre": ["nnm"], "clip_norm": 0.15}))
    assert_close((await world.finished(run)).trainable_D, follow(rule, 1, range(5), (1,), scales=SCALES))
    assert any("their norms and their weights" in notice.text for notice in (await world.local.show(run)).notices)


async def test_asynchronous_rounds(world):
    await world.set_up(5)
    plan = make_median_plan(coordinator="asynchronous", buffer={"size": 5}, evaluation={"every": 0}, cohort={})
    assert_close(
        (await world.finished(await world.submit(plan))).trainable_D, follow(smoothed_median, 1, range(5), (1,))
    )


async def test_strict_sites_name_the_key_and_take_part_once_it_is_set(world):
    values = make_median_plan().model_dump(mode="json", exclude_unset=True)
    assert "committee.allow_unequal_weights" in check_plan(values, 5).strict_refusal
    await world.set_up(5, scales=SCALES, policies=dict.fromkeys(range(5), STRICT))
    refused = await world.submit(make_median_plan())
    await world.waits(refused, "committee.allow_unequal_weights = true")
    assert world.trained(refused) == [[]] * 5

    for home in world.homes.values():
        home.policy.write_text(home.policy.read_text().replace(STRICT, CONSENTING))
    run = await world.submit(make_median_plan())
    assert_close((await world.finished(run)).trainable_D, follow(smoothed_median, 1, range(5), (1,), scales=SCALES))
    assert list_warnings(world, run) == []


@pytest.mark.parametrize(
    ("num_sites", "num_strict", "left_out"), [(6, 0, []), (6, 1, ["s5"]), (6, 6, ["s5"]), (5, 1, ["s0"])]
)
def test_a_late_site_is_left_out_if_the_strict_sites_can_then_stay(num_sites, num_strict, left_out):
    local, capped = LocalCommittee(num_sites), replace(STRICT_UPLOAD_LIMITS, allows_weights=True)
    descriptor = local.describe(AggregatorPlan(name="geometric-median", f=1), create_layout([8]))
    stage = SimpleNamespace(descriptor=replace(descriptor, min_updates=num_sites - 1), roster_version=1)
    fed = SimpleNamespace(rosters=SimpleNamespace(roster=lambda _: local.roster))
    uploads = {f"s{i}": SimpleNamespace(limits=capped if i < num_strict else UploadLimits()) for i in range(num_sites)}
    assert list(find_unmet_limits(fed, stage, uploads, list(uploads)[:-1])) == left_out


async def test_the_run_warns_when_the_cap_leaves_nothing(world):
    """Three sites send zeros, so the median gives all weight to the first of them. The buffers must not vanish."""
    await world.set_up(5, scales=dict.fromkeys(range(3), 0.0), policies=dict.fromkeys(range(5), CONSENTING))
    run = await world.submit(make_median_plan(aggregator={"f": 0}))
    model = await world.finished(run)
    np.testing.assert_array_equal(model.trainable_D, reference.start_values())
    median = np.median([reference.compute_buffers(index, 1) for index in range(5)], axis=0)
    np.testing.assert_allclose(model.arrays()["running"], median, rtol=1e-6)
    assert {"committee_weights_capped", "committee_zero_result"} <= {*list_warnings(world, run)}


async def test_the_run_warns_of_rounding_when_two_sites_widen_the_range(world):
    await world.set_up(5, scales={3: 1e4, 4: -1e4})
    run = await world.submit(make_plan("median", cohort={"minimum": 5}))
    await world.finished(run)
    assert "'weight'" in world.notices(run)["committee_rounding"].text
