"""The README's plan among unequal sites, against attackers of everything that a site sends.

The DP noise is not seeded, so the margins are wide. The best possible accuracy is 0.97.
"""

from dataclasses import replace

import committee_task
import foedus
import numpy as np
import pytest
import torch
from agreement_reference import agree
from foedus.client_sdk.task import TrainingJob
from foedus.errors import ConfigError
from foedus.plan import LocalTraining
from foedus.simulations.attacks import Informed
from foedus.simulations.attacks.informed import Evasion, frame_site
from foedus.simulations.task_wrapper import TaskWrapper
from foedus.simulations.virtual.fleet import INSTANT_FLEET
from tuning_site import CENTRE, WIDTH, make_unequal, score

HONEST = {f"s{index}": make_unequal(index) for index in (1, 2, 3)}


def simulate(attacker, aggregator="robust", honest=HONEST):
    privacy = {"tune": "auto", "target_epsilon": 8}
    tasks = honest | {"attacker": attacker}
    return foedus.simulate(tasks, rounds=6, aggregator=aggregator, privacy=privacy, evaluation={"every": 0})


def list_named(history):
    return [notice.text.split(" kept")[0] for notice in history.notices if notice.code == "sites_losing_weight"]


def test_the_attacker_ruins_the_mean_but_not_the_robust_rule():
    assert score(simulate(Informed(make_unequal(4)), "mean").model.arrays()) < 0.5
    assert score(simulate(Informed(make_unequal(4))).model.arrays()) > 0.88


@pytest.mark.slow
@pytest.mark.parametrize(
    "options", [{"first_round": 5}, *({"strategy": one} for one in ("adaptive", "stealthy", "frame"))]
)
def test_attackers_that_know_the_rule(options):
    attacker = Informed(make_unequal(4), colluders=list(HONEST.values()), **options)
    assert score(simulate(attacker).model.arrays()) > 0.8


@pytest.mark.slow
def test_an_attacker_with_wrong_labels_steers_only_the_mean():
    task = make_unequal(4)
    features, labels = task.train_data().tensors
    poisoned = replace(task, train_data=lambda: torch.utils.data.TensorDataset(features, (labels + 1) % 3))
    arrays = simulate(Informed(task, poisoned=poisoned), "mean").model.arrays()
    assert score({name: np.roll(values, -1, axis=0) for name, values in arrays.items()}) > 0.5
    assert score(simulate(Informed(task, poisoned=poisoned)).model.arrays()) > 0.85


@pytest.mark.parametrize("fleet", [None, INSTANT_FLEET])
@pytest.mark.parametrize(("scale", "named"), [(1, []), (-2, ["s4"])])
def test_a_simulation_names_the_site_that_loses_weight(tmp_path, fleet, scale, named):
    tasks = {f"s{i}": committee_task.make(i, tmp_path, scale if i == 4 else 1) for i in range(5)}
    history = foedus.simulate(
        tasks, rounds=5, training={"epochs": 1}, aggregator={"name": "agreement", "f": 1}, fleet=fleet
    )
    assert list_named(history) == named


@pytest.mark.slow
@pytest.mark.parametrize("claims", [(1e30, 1e30), (-1e30, 0.0), (1e-9, 1e9)])
def test_forged_statistics_noise_and_buffers_stay_in_the_honest_range(claims):
    def build():
        model = torch.nn.Linear(WIDTH, 3)
        model.register_buffer("scale", torch.ones(2))
        return model

    attacker, sent = Informed(replace(make_unequal(4), model=build)), []

    def train(received, job):
        result, claim = attacker.train(received, job), claims[job.round % 2]
        sent.append(job.broadcast.get("settings", ()))
        extras = {name: np.full(len(values), claim) for name, values in result.extras.items()}
        return replace(result, extras=extras, model=replace(result.model, buffers_B=np.full(2, claim, np.float32)))

    honest = {site: replace(task, model=build) for site, task in HONEST.items()}
    arrays = simulate(TaskWrapper(attacker, train), honest=honest).model.arrays()
    assert arrays["scale"].tolist() == [1, 1]
    assert score(arrays) > 0.8
    centre = sent[-1][-2 * WIDTH - 1 : -WIDTH - 1] * sent[-1][-WIDTH:]  # it is sent in units of the scales
    assert np.linalg.norm(centre - CENTRE.numpy()) < 0.25 * CENTRE.norm()


def test_a_disguise_gets_more_past_the_rule_than_the_direct_attack():
    rng = np.random.default_rng(0)
    signal, sideways = rng.normal(size=(2, 2000))
    harm, signals = sideways - 0.8 * signal, np.tile(0.3 * signal, (4, 1))
    honest, rule = signals + rng.normal(size=signals.shape), foedus.aggregators.rule("agreement", f=1)
    disguised = Evasion(1).disguise(harm, signals, 1.0, [2000], seed=1)
    direct, evasive = (rule([*honest, row]) for row in (harm, disguised))
    assert direct.weights_N[-1] < 0.05
    assert evasive.weights_N[-1] > 0.1
    assert evasive.update_D @ harm > direct.update_D @ harm


@pytest.mark.parametrize("parameters", [{"rounds": 6}, {"rounds": 31}])
def test_a_stealthy_attacker_keeps_its_full_weight(parameters):
    rng = np.random.default_rng(0)
    signal, sideways = rng.normal(size=(2, 500))
    harm, honest = sideways - 2 * signal, 0.5 * signal + rng.normal(size=(4, 500))
    evasion, scores = Evasion(1, parameters, keeps_weight=True), np.zeros(5)
    for number in range(1, 11):
        update = evasion.disguise(harm, honest, 0.0, [500], number)
        _, weights, scores = agree([*honest, update], 1, [500], scores, **parameters)
        assert weights[-1] == weights.max()
        assert update @ harm > 0
    _, undisguised, _ = agree([*honest, harm], 1, [500], scores, **parameters)
    assert undisguised[-1] < 0.5 * undisguised.max()


@pytest.mark.parametrize(
    ("options", "expected"), [({"last_fraction": 0.25}, [7, 8]), ({"bursts": (1, 2), "first_round": 2}, [3, 4, 6, 7])]
)
def test_the_attacker_strikes_in_the_chosen_rounds(options, expected):
    task = make_unequal(4)
    attacker, model, struck = Informed(task, **options), task.initial(0), []
    for number in range(1, 9):
        job = TrainingJob(run="run", round=number, site="attacker", training=LocalTraining(steps=1), seed=0, rounds=8)
        if not np.array_equal(attacker.train(model, job).model.trainable_D, task.train(model, job).model.trainable_D):
            struck.append(number)
    assert struck == expected


def test_framing_opposes_only_the_first_site():
    signals = np.eye(4)
    assert np.sign(signals @ frame_site(signals, [4])).tolist() == [-1, 1, 1, 1]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"strategy": "adaptve"}, "no strategy"),
        ({"strategy": "frame"}, "honest majority"),
        ({"scale": 0}, "scale"),
        ({"last_fraction": 0}, "last_fraction"),
        ({"bursts": (3, 0)}, "bursts"),
        ({"rule_parameters": {"rounds": -1}}, "rounds"),
    ],
)
def test_bad_arguments_are_refused(options, message):
    with pytest.raises(ConfigError, match=message):
        Informed(make_unequal(4), **options)
