"""Gossip among eight site processes learns as well as FedAvg, although two are killed and one joins in mid-run."""

from __future__ import annotations

import time
from contextlib import suppress

import pytest
from foedus.errors import ConnectionFailed
from foedus.examples.heart.data import HOSPITALS, pool_patients, split_patients
from foedus.examples.heart.logistic import logistic_task, task_for
from foedus.examples.heart.scaling import fit_scaling
from foedus.models.modelfile import model_sha256
from foedus.plan import Cohort, Gossip, LocalTraining
from foedus.protos.v1 import operations_pb2
from foedus.server.api.operator import ask
from plain_runs import plain_plan
from reference_loop import run_reference
from server_constants import TunedFederation

pytestmark = [pytest.mark.faults, pytest.mark.timeout(300), pytest.mark.slow]

SITES = {f"{hospital}-{part}": {"hospital": hospital, "part": part} for hospital in HOSPITALS for part in range(2)}
COMER, KILLED = "hungary-2", ("cleveland-1", "va-long-beach-0")
ROUNDS, TRAINING = 8, LocalTraining(epochs=2, batch_size=8, learning_rate=0.1)
TESTED = pool_patients([split_patients(hospital, 0)[1] for hospital in HOSPITALS])
EVERYONE = pool_patients([split_patients(hospital, 0)[0] for hospital in HOSPITALS])
TOGETHER = logistic_task(EVERYONE, TESTED, fit_scaling(EVERYONE))


def accuracy(model):
    return TOGETHER.evaluate(model).metrics["accuracy"]


def train_with_fedavg():
    tasks = {site: task_for(**parameters) for site, parameters in SITES.items()}
    return run_reference(tasks, TOGETHER.initial(0), TRAINING, ROUNDS)


def wait_for_all(federation):
    deadline = time.monotonic() + 120
    while time.monotonic() < deadline:
        with suppress(ConnectionFailed):  # a server that greets them all at once may be late for one call
            status = ask(federation.operator, lambda stub: stub.Status(operations_pb2.StatusRequest()))
            if status.sites_connected == len(SITES):
                return
        time.sleep(0.2)
    raise AssertionError("not all sites connected")


def test_sites_that_gossip_learn_as_well_as_by_fedavg_though_two_are_killed_and_one_joins(tmp_path):
    plan = plain_plan(
        name="heart",
        task="heart",
        rounds=ROUNDS,
        coordinator="gossip",
        gossip=Gossip(topology="exponential"),
        cohort=Cohort(minimum=6, deadline_seconds=3.0),
        training=TRAINING,
    )
    with TunedFederation(tmp_path, settings={"heartbeat_seconds": 0.2}) as federation:
        federation.start_server()
        for site, parameters in {**SITES, COMER: {"hospital": "hungary", "part": 2}}.items():
            entry = "foedus.examples.heart.logistic:task_for"
            federation.add_site(site, entry, parameters, policy={"peers": {"*": "any"}})
        federation.sign_roster()
        for site in SITES:
            federation.start_site(site)
        wait_for_all(federation)
        run = federation.submit(plan, TOGETHER.initial(0))
        federation.wait(run, lambda shown: shown.round >= 2)
        for site in KILLED:
            federation.kill(site)
        federation.start_site(COMER)
        done = federation.wait(run)
        assert done.state == "finished", done.reason
        living = [site for site in (*SITES, COMER) if site not in KILLED]
        models = {site: federation.own_model(site, run) for site in living}
    took_part = {round.number: {part.site for part in round.participations} for round in done.rounds}
    assert {*SITES} == took_part[1]
    assert {*living} == took_part[ROUNDS]
    assert {model_sha256(model) for model in models.values()} == {done.last_sha256}
    assert accuracy(models[COMER]) == pytest.approx(accuracy(train_with_fedavg()), abs=0.02)
