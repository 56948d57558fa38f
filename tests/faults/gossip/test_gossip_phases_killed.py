"""A gossip run ends with the same models after the server or a site is killed in training, mixing or merging."""

from __future__ import annotations

import pytest
from foedus.models.modelfile import model_sha256
from foedus.plan import Cohort, Gossip

pytestmark = [pytest.mark.faults, pytest.mark.slow]

VALUES = {"a": 1.0, "b": 2.0, "c": 6.0}


@pytest.fixture(scope="module")
def gossiping(module_trial, tmp_path_factory):
    """Three sites that may exchange models, connected."""
    trial = module_trial(tmp_path_factory.mktemp("gossiping"))
    trial.fed.start_server()
    for site, value in VALUES.items():
        trial.add(site, value, start=False)
        with (trial.folder / site / "policy.toml").open("a") as policy:
            policy.write('\n[peers]\n"*" = "any"\n')
    trial.fed.sign_roster()
    trial.start(*VALUES)
    return trial


@pytest.mark.sample("train-2-server")
@pytest.mark.parametrize("killed", ["server", "b"])
@pytest.mark.parametrize(("phase", "rounds"), [("train", 2), ("evaluate", 2), ("evaluate", 1)])
def test_killed_and_back(gossiping, phase, rounds, killed):
    """In the last round a model is measured once all are made one."""
    trial = gossiping
    trial.connected(*VALUES)
    before = len(trial.journal())
    trial.hold(phase, "b")
    run = trial.submit(trial.plan(rounds=rounds, coordinator="gossip", gossip=Gossip(topology="full")))
    reached = "b train 1" if phase == "train" else "b evaluate"
    trial.until(lambda: reached in trial.journal()[before:], reached)
    trial.fed.kill(killed)
    trial.let_go(phase, "b")
    if killed == "server":
        trial.fed.start_server()
    else:
        trial.start(killed)
    done = trial.finished(run)
    assert [round.num_deliveries for round in done.rounds] == [6] * rounds
    models = [trial.fed.own_model(site, run) for site in VALUES]
    assert [model.trainable_D.tolist() for model in models] == [[3.0 * rounds] * 4] * 3
    assert {model_sha256(model) for model in models} == {done.last_sha256}
    trained = [line for line in trial.journal()[before:] if " train " in line]
    again = ["b train 1"] if (phase, killed) == ("train", "b") else []
    assert sorted(trained) == sorted(
        [f"{site} train {number}" for site in VALUES for number in range(1, rounds + 1)] + again
    )


def test_who_trains_through_a_failed_attempt_is_heard_in_the_next(gossiping):
    trial = gossiping
    trial.connected(*VALUES)
    failed = trial.events("round_failed")
    trial.hold("train")
    cohort = Cohort(minimum=3, deadline_seconds=1.0)
    run = trial.submit(trial.plan(rounds=1, coordinator="gossip", gossip=Gossip(topology="full"), cohort=cohort))
    trial.until(lambda: trial.events("round_failed") > failed, "an attempt in which nobody has trained")
    trial.let_go("train")
    assert trial.finished(run).rounds[0].num_deliveries == 6
    assert trial.fed.own_model("a", run).trainable_D.tolist() == [3.0] * 4
