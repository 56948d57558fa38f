"""Asynchronous runs against synchronous ones, under virtual time."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from foedus.examples.heart.data import HOSPITALS, pool_patients
from foedus.examples.heart.logistic import load_part, logistic_task
from foedus.examples.heart.scaling import expected_scaling
from foedus.plan import Buffer, Evaluation, FedAdam, LocalTraining
from foedus.server.storage.records import RunState
from foedus.simulations.virtual.federation import run_in_time
from foedus.simulations.virtual.fleet import Fleet, Machine
from foedus.simulations.virtual.timed_run import TimedRun
from plain_runs import plain_plan
from pulls import pull, pulling, pulls

INFINITE = float("inf")


@pytest.mark.parametrize("size", [7, 100])
def test_with_equal_delays_and_a_buffer_for_all_it_is_synchronous(size: int) -> None:
    fleet, optimizer = Fleet(Machine(step_seconds=3.0)), FedAdam(name="fedadam")  # which steps once for a buffer
    synchronous = run_in_time(pulling(6, server_optimizer=optimizer), pulls(7), fleet)
    plan = pulling(6, server_optimizer=optimizer, coordinator="asynchronous", buffer=Buffer(size=size))
    buffered = run_in_time(plan, pulls(7), fleet)
    assert buffered.model_sha256 == synchronous.model_sha256
    assert buffered.seconds == synchronous.seconds


@pytest.mark.slow
@pytest.mark.parametrize("slow", HOSPITALS)
def test_one_slow_hospital_costs_little_time(slow: str) -> None:
    """Each model is measured on the test patients of all, and the first one has learnt nonsense."""
    everyone = pool_patients([load_part(hospital, None, 0)[1] for hospital in HOSPITALS])
    tasks = {
        hospital: logistic_task(load_part(hospital, None, 0)[0], everyone, expected_scaling()) for hospital in HOSPITALS
    }
    fleet = Fleet(Machine(step_seconds=1.0), named={slow: Machine(step_seconds=10.0)})

    def seconds(seed: int, **coordinator: object) -> float:
        plan = plain_plan(
            name="heart",
            task="heart",
            rounds=200,
            seed=seed,
            training=LocalTraining(epochs=1, batch_size=16, learning_rate=0.05),
            evaluation=Evaluation(metric="accuracy", target=0.78),
            **coordinator,
        )
        model = tasks[slow].initial(0)
        nonsense_D = np.random.default_rng(seed).normal(size=model.trainable_D.size).astype(np.float32)
        history = run_in_time(plan, tasks, fleet, initial=replace(model, trainable_D=nonsense_D))
        reached = history.reached(0.78)
        assert reached is not None
        return reached.seconds

    buffered = sum(seconds(seed, coordinator="asynchronous", buffer=Buffer(size=2)) for seed in range(3))
    assert buffered <= 0.4 * sum(seconds(seed) for seed in range(3))


def run_beside(machine: Machine) -> TimedRun:
    """Twenty models of a federation in which one of five sites has this machine."""
    fleet = Fleet(Machine(step_seconds=1.0), named={"site-004": machine})
    plan = pulling(20, evaluated=0, coordinator="asynchronous", buffer=Buffer(size=2))
    return run_in_time(plan, pulls(5), fleet)


@pytest.mark.slow
@pytest.mark.parametrize(
    "machine",
    [
        Machine(step_seconds=10_000.0),
        Machine(step_seconds=1.0, on_seconds=3.0, off_seconds=3.0),
        Machine(step_seconds=1.0, on_seconds=3.0, off_seconds=INFINITE),
        Machine(step_seconds=1.0, drop_out=1.0, away_seconds=5.0),
    ],
    ids=["slow", "flapping", "gone", "always dropping out"],
)
def test_no_single_site_stops_progress(machine: Machine) -> None:
    history = run_beside(machine)
    assert history.run.state is RunState.FINISHED
    assert history.seconds <= 2 * run_beside(Machine(step_seconds=1.0)).seconds


def test_a_few_idle_sites_neither_end_a_run_nor_choose_its_best_model() -> None:
    """Four sites pull towards 0, where the model begins, and a slow one towards 100."""
    tasks = {f"site-{number}": pull(0.0) for number in range(4)} | {"slow": pull(100.0)}
    fleet = Fleet(Machine(step_seconds=1.0), named={"slow": Machine(step_seconds=10.0)})
    plan = pulling(40, coordinator="asynchronous", buffer=Buffer(size=2))
    plan = plan.model_copy(update={"evaluation": Evaluation(target=1.0)})
    history = run_in_time(plan, tasks, fleet)
    assert history.reached(1.0) is not None, "if one believes the idle ones"
    assert len(history.rounds) == 40
    assert history.run.best_value is not None
    assert history.run.best_value > 1000


@pytest.mark.parametrize(
    "machine",
    [Machine(step_seconds=1e4), Machine(step_seconds=1.0, on_seconds=4.0, off_seconds=INFINITE)],
    ids=["slow", "gone"],
)
def test_a_target_is_reached_without_a_site_that_never_says_so(machine: Machine) -> None:
    fleet = Fleet(Machine(step_seconds=1.0), named={"site-004": machine})
    plan = pulling(200, coordinator="asynchronous", buffer=Buffer(size=2, max_staleness=2))
    plan = plan.model_copy(update={"evaluation": Evaluation(target=3.0)})
    assert len(run_in_time(plan, pulls(5), fleet).rounds) < 60
