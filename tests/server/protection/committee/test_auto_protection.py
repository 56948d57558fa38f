"""Plans with only ``protection = "auto"`` and a rule run with real sites, on the terms that ``plan check`` states."""

import committee_task as reference
import numpy as np
import pytest
from committee_task import assert_close, follow
from foedus.core.configuration import validate
from foedus.plan import Plan
from foedus.planning.check.verdict import check_plan
from plain_runs import plain_keys

pytestmark = pytest.mark.slow

STRICT = "\n[secure]\nmin_noise_multiplier = 0.0\n"  # setting any limit selects the strict limits
RULES = {
    "mean": lambda rows, f: rows.mean(axis=0),
    "median": lambda rows, f: np.median(rows, axis=0),
    "trimmed-mean": reference.trimmed_mean,
    "krum": reference.krum,
    "bulyan": reference.bulyan,
}


def make_values(rule, **changes):
    aggregator = {"name": rule} | {"mean": {"weighting": "uniform"}, "median": {}}.get(rule, {"f": 1})
    values = {"name": "toy", "task": "toy", "rounds": 1, "training": {"steps": 1}}
    return plain_keys(values | {"protection": "auto", "aggregator": aggregator} | changes)


@pytest.mark.parametrize(
    ("rule", "num_sites"),
    [("mean", 3), ("median", 3), ("median", 7), ("trimmed-mean", 3), ("trimmed-mean", 7), ("krum", 5), ("bulyan", 7)],
)
async def test_an_ordinary_plan_runs_and_names_its_mode(world, rule, num_sites):
    await world.set_up(num_sites)
    run = await world.submit(validate(Plan, make_values(rule), "plan"))
    assert_close((await world.finished(run)).trainable_D, follow(RULES[rule], 1, range(num_sites), (1,)))
    shown, mode = await world.local.show(run), "masks" if rule == "mean" else "committee"
    assert shown.plan["protection"] == mode
    assert f'protection = "auto" selected "{mode}" for the rule {rule}.' in [notice.text for notice in shown.notices]


async def test_five_strict_sites_accept_the_trimmed_mean_and_wait_for_each_other(world):
    predicted = check_plan(make_values("trimmed-mean"), 5)
    assert (predicted.strict_refusal, predicted.strict_uploads) == (None, 5)
    await world.set_up(5, started=range(4), policies=dict.fromkeys(range(5), STRICT))
    run = await world.submit(validate(Plan, make_values("trimmed-mean"), "plan"))
    assert "waiting for 5 sites" in await world.waits(run, "s4 (not connected)")
    await world.start([4])
    assert_close((await world.finished(run)).trainable_D, follow(reference.trimmed_mean, 1, range(5), (1,)))
    assert "committee_exposure" not in world.notices(run)


async def test_three_sites_pool_their_metrics_beside_a_committee(world):
    await world.set_up(3)
    run = await world.submit(validate(Plan, make_values("trimmed-mean", evaluation={"protection": "masks"}), "plan"))
    await world.finished(run)
    assert world.fed.rounds.last(run).evaluation_metrics["loss"] > 0
