"""The best model and the target when sites fail, leave, join or misreport, on the real server in virtual time.

Every round adds 1 to the model, so a model's value is its round number.
"""

from __future__ import annotations

import asyncio
from collections import Counter

import numpy as np
import pytest
from foedus import ArrayTask, simulate
from foedus.server.services.extension import Extension, extend_run
from foedus.server.storage.records import RunState
from foedus.server.storage.run_sites import remove_site
from foedus.simulations.virtual.federation import VirtualFederation
from foedus.simulations.virtual.fleet import Fleet, Machine
from foedus.simulations.virtual.loop import run_virtually
from plain_runs import plain_plan

pytestmark = pytest.mark.slow

OFFSETS = {"anna": 0.1, "bert": 0.2, "carl": 0.3, "dora": 3.4}  # the mean is 1, and 0.2 without dora
FLEET = Fleet(Machine(step_seconds=10, away_seconds=float("inf")))
COORDINATORS = {
    "synchronous": {},
    "asynchronous": {"coordinator": "asynchronous", "buffer": {"size": 4}},
    "gossip": {"coordinator": "gossip", "gossip": {"topology": "full"}},
    "gossip-leader": {"coordinator": "gossip", "gossip": {"topology": "leader"}},
}


class Sites:
    """Sites whose loss is ``curve(round)`` plus their offset, unless ``trouble(site, round, call)`` returns another."""

    def __init__(self, trouble=lambda *_: None, curve=lambda number: 1 / number, offsets=OFFSETS):
        self.trouble, self.curve, self.offsets, self.calls = trouble, curve, offsets, Counter()
        self.tasks = {site: self.make_task(site) for site in offsets}

    def make_task(self, site):
        def evaluate(arrays):
            number = round(float(arrays["w"][0]))
            self.calls[site, number] += 1
            loss = self.trouble(site, number, self.calls[site, number])
            if loss == "no data":
                return 0, {}
            return 20, {"loss": self.curve(number) + self.offsets[site] if loss is None else loss, "other": 0.0}

        return ArrayTask(
            name="toy",
            initial=lambda _: {"w": np.zeros(2, np.float32)},
            train=lambda arrays, _: ({"w": arrays["w"] + 1}, 10),
            evaluate=evaluate,
            evaluate_examples=lambda arrays: [evaluate(arrays)[1]] * 20,
        )


def fails(when):
    def trouble(site, number, call):
        if site == "dora" and when(number, call):
            raise OSError("the file server did not answer")

    return trouble


def make_plan(rounds, target=None, evaluation=(), **settings):
    evaluation = {"target": target, **dict(evaluation)}
    return plain_plan(
        **{"name": "toy", "task": "toy", "rounds": rounds, "training": {"steps": 1}, "evaluation": evaluation}
        | settings
    )


def run(sites, plan, meanwhile=None):
    async def main():
        async with VirtualFederation(sites.tasks, FLEET) as federation:
            id = federation.submit(plan).id
            if meanwhile is not None:
                await meanwhile(federation, id)
            return await federation.finished(id)

    result = run_virtually(main())
    assert result.run.state is RunState.FINISHED
    return result


async def after_round(federation, id, number):
    while federation.server.fed.rounds.num_done(id) < number:
        await asyncio.sleep(0.25)


def best_round(result):
    return next((round.number for round in result.rounds if round.model_sha256 == result.run.best_sha256), None)


def notices(result):
    return {notice.code: notice.text for notice in result.notices if notice.code.startswith("metric_")}


@pytest.mark.parametrize("coordinator", ["synchronous", "asynchronous"])
@pytest.mark.sample("synchronous")
def test_failed_evaluation_is_retried(coordinator):
    sites = Sites(fails(lambda number, call: number in (1, 5) and call == 1))
    result = run(sites, make_plan(5, 0.9, **COORDINATORS[coordinator]))
    assert [result.rounds[k].evaluation_metrics["loss"] for k in (0, 4)] == pytest.approx([2, 1.2])
    assert (best_round(result), notices(result), sites.calls["anna", 5]) == (5, {}, 1)


@pytest.mark.parametrize("settings", COORDINATORS.values(), ids=COORDINATORS)
@pytest.mark.sample("synchronous", "gossip")
def test_round_without_a_site_is_neither_best_nor_last(settings):
    sites = Sites(lambda site, number, _: float("nan") if (site, number) == ("dora", 2) else None)
    result = run(sites, make_plan(6, 0.9, **settings))
    assert result.rounds[1].evaluation_metrics["loss"] == pytest.approx(0.7)
    assert len(result.rounds) == 6
    assert "gossip" in settings or best_round(result) == 6
    assert "lacks dora" in notices(result)["metric_not_comparable"]


def test_retries_are_limited_across_restarts():
    async def crash_often(federation, id):
        await after_round(federation, id, 1)
        for _ in range(30):
            await asyncio.sleep(3)
            await federation.crash()

    sites = Sites(fails(lambda number, _: number == 2))
    result = run(sites, make_plan(5, 0.9), crash_often)
    assert (sites.calls["dora", 2], best_round(result)) == (3, 5)


@pytest.mark.sample
def test_private_evaluation_is_not_retried():
    sites = Sites(fails(lambda number, call: (number, call) == (2, 1)))
    privacy = {"bounds": {"loss": [0, 5]}, "noise_multiplier": 0.3}
    result = run(sites, make_plan(3, evaluation={"privacy": privacy}))
    assert sites.calls["dora", 2] == 1
    assert best_round(result) != 2


def test_site_that_always_fails_delays_only_the_first_evaluations():
    sites = Sites(fails(lambda *_: True))
    result = run(sites, make_plan(9, 0.41))
    assert (len(result.rounds), best_round(result)) == (5, 5)
    assert [sites.calls["dora", number] for number in range(1, 6)] == [3, 3, 3, 1, 1]
    assert "no longer covers dora" in notices(result)["metric_sites_changed_1"]


def test_run_without_a_comparable_evaluation_warns():
    result = run(Sites(fails(lambda *_: True)), make_plan(2, 1.5))
    assert (len(result.rounds), best_round(result)) == (2, 2)
    assert "metric_never_comparable" in notices(result)


@pytest.mark.parametrize(("optimum", "best"), [(2, 2), (7, 7), (20, 9)])
def test_models_are_compared_on_the_sites_that_remain(optimum, best):
    async def leave(federation, id):
        await after_round(federation, id, 3)
        federation.kill("dora")

    sites = Sites(curve=lambda number: abs(number - optimum) / 100)
    result = run(sites, make_plan(9, cohort={"quorum": 3}), leave)
    assert best_round(result) == best
    assert "no longer covers dora" in notices(result)["metric_sites_changed_1"]


@pytest.mark.sample
def test_removed_site_is_not_waited_for():
    async def remove(federation, id):
        await after_round(federation, id, 2)
        with federation.server.fed.runs.store.transaction("removing a site") as db:
            remove_site(db, id, "dora")

    sites = Sites()
    result = run(sites, make_plan(9, 0.9), remove)
    assert (len(result.rounds), best_round(result), sites.calls["dora", 3]) == (3, 3, 0)
    assert list(notices(result)) == ["metric_sites_changed_1"]


def test_site_with_hard_data_that_joins_does_not_freeze_the_best_model():
    result = run(Sites(lambda site, number, _: "no data" if site == "dora" and number < 3 else None), make_plan(5))
    assert (best_round(result), result.run.best_value) == (5, pytest.approx(1.2))
    assert "now also covers dora" in notices(result)["metric_sites_changed_1"]


def test_extension_keeps_a_target_that_only_an_incomplete_evaluation_met():
    async def extend(federation, id):
        finished = await federation.finished(id)
        assert best_round(finished) == 2
        federation.server.runs.start(await extend_run(federation.server.fed, finished.run, Extension(2)))

    result = run(Sites(fails(lambda number, _: number == 3)), make_plan(3, 0.9), extend)
    assert (result.run.plan.evaluation.target, best_round(result)) == (0.9, 5)


@pytest.mark.parametrize("aggregator", [{"name": "trimmed-mean", "f": 1}, {"name": "median"}])
@pytest.mark.parametrize("simulated", [False, True], ids=["server", "in-process"])
def test_one_of_two_reports_does_not_end_a_robust_run(aggregator, simulated):
    sites = Sites(lambda site, *_: {"anna": None, "dora": -9.0}.get(site, "no data"))
    plan = make_plan(4, 0.0, aggregator=aggregator, cohort={"minimum": 4})
    result = simulate(sites.tasks, plan=plan) if simulated else run(sites, plan)
    assert len(result.rounds) == 4
    assert simulated or result.run.best_sha256 is None
    assert "Only anna, dora reported" in notices(result)["metric_too_few_reports"]
    assert "metric_never_comparable" in notices(result)


@pytest.mark.parametrize("coordinator", ["synchronous", "gossip"])
def test_simulator_stops_where_the_server_does(coordinator):
    def trouble(site, number, _):
        return float("nan") if site == "dora" and number >= 2 else None

    plan = make_plan(9, 0.9, **COORDINATORS[coordinator])
    assert len(simulate(Sites(trouble).tasks, plan=plan).rounds) == len(run(Sites(trouble), plan).rounds) == 4


def test_cyclic_run_meets_its_target_only_on_all_sites():
    plan = make_plan(9, 1.21, coordinator="gossip", gossip={"topology": "cyclic"})
    for result in (simulate(Sites().tasks, plan=plan), run(Sites(), plan)):
        assert len(result.rounds) in (5, 6)  # dora's own loss never calls a merge
        assert set(notices(result)) <= {"metric_direction"}


def test_single_site_with_held_out_data_is_named():
    result = run(Sites(lambda site, *_: None if site == "bert" else "no data"), make_plan(9, 0.5))
    assert (len(result.rounds), best_round(result)) == (4, 4)
    assert notices(result)["metric_single_site"].startswith("Only bert reports 'loss'")
