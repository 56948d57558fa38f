"""SCAFFOLD, FedDyn, FedSplit and FedNova through ``simulate``, against closed forms and the papers' own equations."""

from __future__ import annotations

from types import SimpleNamespace

import foedus
import numpy as np
import pytest
import quadratic_task
from foedus.algorithms.fednova import count_effective_steps
from foedus.errors import ConfigError
from foedus.plan import LocalTraining
from foedus.planning.check.verdict import require_runnable
from foedus.simulations.virtual.fleet import Fleet, Machine
from plain_runs import plain_plan
from quadratic_task import DIMENSIONS, draw_site, make_sites, solve

EXACT = ["scaffold", "feddyn", "fedsplit"]
SIZES = [130, 200, 500, 260]
STEPS = {"steps": 10, "learning_rate": 0.05}
EPOCHS = {"epochs": 1, "learning_rate": 0.05}  # 5 to 16 steps


def train(algorithm, sizes=SIZES, rounds=40, training=STEPS, **keys):
    table = {"name": algorithm} if isinstance(algorithm, str) else algorithm
    keys |= {"algorithm": table} if table else {}
    return foedus.simulate(make_sites(sizes), rounds=rounds, training=training, evaluation={"every": 0}, **keys)


def error(history, weights=SIZES):
    return np.abs(history.model.trainable_D - solve(weights)).max()


@pytest.mark.parametrize("training", [STEPS, EPOCHS], ids=["steps", "epochs"])
def test_fedavg_misses_the_optimum(training):
    assert error(train(None, training=training, rounds=20)) > 0.1


@pytest.mark.sample("steps-scaffold", "steps-feddyn", "steps-fedsplit")
@pytest.mark.parametrize("name", EXACT)
@pytest.mark.parametrize("training", [STEPS, EPOCHS], ids=["steps", "epochs"])
def test_defaults_reach_the_optimum_with_unequal_sites(name, training):
    history = train(name, training=training, rounds=70)
    assert error(history) < 1e-3
    assert [notice.code for notice in history.notices] == ["algorithm"]
    assert history.model.buffers_B == pytest.approx(np.average(range(4), weights=SIZES))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "weights"),
    [
        pytest.param({"cohort": {"count": 2}}, SIZES, id="sampled"),
        pytest.param({"cohort": {"count": 2}, "training": EPOCHS}, SIZES, id="sampled-epochs"),
        pytest.param({"aggregator": {"weighting": "uniform"}}, [1] * 4, id="uniform"),
        pytest.param({"aggregator": {"max_examples": 200}}, [130, 200, 200, 200], id="capped"),
        pytest.param({"training": STEPS | {"learning_rate": 0.01, "momentum": 0.9}}, SIZES, id="momentum"),
        pytest.param({"training": EPOCHS, "protection": "masks"}, SIZES, id="normalised"),
    ],
)
@pytest.mark.parametrize("name", ["scaffold", "feddyn"])
def test_optimum_under_other_settings(name, keys, weights):
    assert error(train(name, rounds=200, **keys), weights) < 1e-3


@pytest.mark.slow
@pytest.mark.sample("scaffold")
@pytest.mark.parametrize("name", EXACT)
def test_optimum_follows_growing_and_empty_sites(name):
    sizes = [lambda round: 40 if round < 6 else 900, 100, lambda round: 0 if round < 4 else 300, 0]
    history = train(name, sizes, rounds=70)
    assert error(history, [900, 100, 300]) < 1e-3
    assert [notice.code for notice in history.notices] == ["algorithm", "sites_without_examples"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "compression"),
    [
        ("scaffold", {"name": "int8", "download": "int8"}),
        ("feddyn", {"name": "int8", "download": "int8"}),
        ("fedsplit", {"download": "int8"}),
    ],
)
def test_optimum_with_compression(name, compression):
    """Small tensors are sent whole, so this quadratic is large and diagonal."""
    rng = np.random.default_rng(0)
    h_KD, b_KD = rng.uniform(0.5, 4, (4, 20_000)), 3 * rng.normal(size=(4, 20_000))

    def descend_site(arrays, job):
        k = int(job.site)
        for step in range(job.training.steps):
            gradients = job.correct_gradients(arrays, {"w": h_KD[k] * (arrays["w"] - b_KD[k])})
            arrays["w"] = arrays["w"] - job.training.learning_rate * gradients["w"]
            job.report(step + 1)
        return arrays, SIZES[k]

    task = foedus.ArrayTask(name="toy", initial=lambda seed: {"w": np.zeros(20_000, np.float32)}, train=descend_site)
    keys = {"algorithm": {"name": name}, "compression": compression, "evaluation": {"every": 0}}
    history = foedus.simulate(dict.fromkeys("0123", task), rounds=60, training=STEPS, **keys)
    assert np.abs(history.model.trainable_D - SIZES @ (h_KD * b_KD) / (SIZES @ h_KD)).max() < 2e-3


def descend(start, index, num_steps, extra):
    h, b = draw_site(index)
    w = start.copy()
    for _ in range(num_steps):
        w -= 0.05 * (h @ (w - b) + extra(w))
    return w


@pytest.mark.parametrize(("training", "steps"), [(STEPS, [10] * 4), (EPOCHS, [5, 7, 16, 9])], ids=["steps", "epochs"])
def test_scaffold_follows_algorithm_1_of_the_paper(training, steps):
    p, x, c, own = np.array(SIZES) / sum(SIZES), np.zeros(DIMENSIONS), 0, np.zeros((4, DIMENSIONS))
    for _ in range(3):
        y = np.array([descend(x, k, steps[k], lambda _w: c - own[k]) for k in range(4)])  # noqa: B023
        new = own - c + (x - y) / (0.05 * np.array(steps)[:, None])
        x, c, own = p @ y, c + p @ (new - own), new
    assert train("scaffold", rounds=3, training=training).model.trainable_D == pytest.approx(x, abs=1e-5)


def test_feddyn_follows_algorithm_1_of_the_paper():
    alpha, w, h, g = 0.7, np.zeros(DIMENSIONS), 0, np.zeros((4, DIMENSIONS))
    for _ in range(3):
        theta = np.array([descend(w, k, 10, lambda t: alpha * (t - w) - g[k]) for k in range(4)])  # noqa: B023
        g, h = g - alpha * (theta - w), h - alpha * (theta - w).sum(0) / 4
        w = theta.mean(0) - h / alpha
    history = train({"name": "feddyn", "alpha": alpha}, [50] * 4, rounds=3)
    assert history.model.trainable_D == pytest.approx(w, abs=1e-5)


def test_fedsplit_follows_the_paper_with_exact_proximal_steps():
    s, x, z = 0.5, np.zeros(DIMENSIONS), np.zeros((4, DIMENSIONS))
    for _ in range(3):
        for k, (h, b) in enumerate(map(draw_site, range(4))):
            z[k] += 2 * (np.linalg.solve(s * h + np.eye(DIMENSIONS), s * h @ b + 2 * x - z[k]) - x)
        x = z.mean(0)
    table = {"name": "fedsplit", "step_size": s, "relaxation": 1}
    history = train(table, [50] * 4, rounds=3, training={"steps": 60, "learning_rate": 0.15})
    assert history.model.trainable_D == pytest.approx(x, abs=1e-5)


def test_virtual_time_gives_the_same_bits():
    fleet = Fleet(Machine(step_seconds=1), spread=0.5)
    timed, untimed = (train("scaffold", rounds=4, training=EPOCHS, fleet=one) for one in (fleet, None))
    assert timed.model.trainable_D.tobytes() == untimed.model.trainable_D.tobytes()


def make_two_sites(sizes=(1, 1)):
    return {name: quadratic_task.make(size=sizes[k], hessian=[[1.0]], optimum=[k]) for k, name in enumerate("ab")}


@pytest.mark.parametrize(("keys", "expected"), [({}, 0.901), ({"algorithm": {"name": "fednova"}}, 0.478)])
def test_two_against_twenty_steps(keys, expected):
    """The truth is 0.5. The fixed point weights each optimum by 1 − 0.99^τ, and under FedNova by that over τ."""
    history = foedus.simulate(
        make_two_sites((2, 20)),
        rounds=90,
        training={"epochs": 1, "batch_size": 1, "learning_rate": 0.01},
        aggregator={"weighting": "uniform"},
        evaluation={"every": 0},
        **keys,
    )
    assert history.model.trainable_D[0] == pytest.approx(expected, abs=6e-4)


def test_fednova_uses_the_steps_that_fit_a_time_budget():
    history = foedus.simulate(
        make_two_sites(),
        rounds=2,
        training={"max_seconds": 10, "learning_rate": 0.01},
        fleet=Fleet(named={"a": Machine(step_seconds=5), "b": Machine(step_seconds=0.5)}),
        algorithm={"name": "fednova"},
    )
    w = 0.0
    for _ in range(2):
        w += 11 * ((0 - w) * (1 - 0.99**2) / 2 + (1 - w) * (1 - 0.99**20) / 20) / 2
    assert history.model.trainable_D[0] == pytest.approx(w, rel=1e-5)


def test_fednova_is_fedavg_with_equal_steps_and_tolerates_an_empty_site():
    nova, average = (train(name, [*SIZES, 0], rounds=3).model.trainable_D for name in ("fednova", None))
    assert nova == pytest.approx(average, abs=1e-5)


def test_fednova_with_a_median_ignores_a_false_step_count():
    sites = make_sites([100] * 4) | {"eve": quadratic_task.make(4, 100_000)}
    keys = {"training": EPOCHS, "aggregator": {"name": "median", "f": 1}, "algorithm": {"name": "fednova"}}
    assert 0.1 < np.abs(foedus.simulate(sites, rounds=1, **keys).model.trainable_D).max() < 3


@pytest.mark.parametrize(
    ("settings", "rates", "expected"),
    [
        ({}, [0.01] * 20, 20),
        ({"momentum": 0.9}, [0.01] * 20, (20 - 0.9 * (1 - 0.9**20) / 0.1) / 0.1),
        ({"proximal_mu": 2.0}, [0.01] * 20, (1 - 0.98**20) / 0.02),
        ({}, [0.0025, 0.005, 0.01], 1.75),
    ],
)
def test_effective_steps_match_the_papers_formulas(settings, rates, expected):
    site = SimpleNamespace(training=LocalTraining(steps=20, **settings), learning_rates=np.array(rates))
    assert count_effective_steps(site) == pytest.approx(expected)


@pytest.mark.parametrize(
    ("algorithm", "keys", "reason"),
    [
        ("scaffold", {"training": STEPS | {"optimizer": "adam"}}, "other than SGD"),
        ("scaffold", {"aggregator": {"name": "median"}}, "robust"),
        ("scaffold", {"aggregator": {"clip_norm": 1}}, "clipping"),
        ({"name": "scaffold", "normalised": False}, {"protection": "masks"}, "can reveal one update"),
        ("feddyn", {"training": STEPS | {"optimizer": "adamw"}}, "algorithm.alpha"),
        ("feddyn", {"server_optimizer": {"name": "fedadam"}}, "server optimizer"),
        ("fedsplit", {"cohort": {"fraction": 0.5}}, "partial participation"),
        ("scaffold", {"protection": "masks", "compression": {"name": "random-k"}}, "without error feedback"),
        ("scaffold", {"compression": {"name": "top-k"}}, "sparse uploads"),
        ("feddyn", {"compression": {"name": "top-k"}}, "sparse uploads"),
        ("fedsplit", {"compression": {"download": "top-k"}}, "sparse downloads"),
        ("fedsplit", {"compression": {"name": "int8"}}, "compressed"),
        ("fednova", {"coordinator": "asynchronous", "buffer": {"size": 2}}, "asynchronous"),
        ("fednova", {"coordinator": "gossip", "gossip": {}}, "gossip"),
        ("fednova", {"protection": "committee", "aggregator": {"name": "median", "f": 1}}, "committee"),
        ("fednova", {"protection": "masks", "secure": {"noise": "skellam", "noise_multiplier": 1}}, "distributed DP"),
        ("fednova", {"privacy": {"unit": "site", "clip_norm": 1, "noise_multiplier": 1}}, "central DP"),
        ("fednova", {"aggregator": {"name": "foolsgold"}}, "earlier rounds"),
    ],
)
def test_incorrect_combinations_are_refused(algorithm, keys, reason):
    table = {"name": algorithm} if isinstance(algorithm, str) else algorithm
    plan = plain_plan(**{"name": "p", "task": "toy", "rounds": 2, "training": STEPS, "algorithm": table} | keys)
    with pytest.raises(ConfigError, match=reason):
        require_runnable(plan, 8)


def test_scaffold_under_masks_does_not_amplify_the_noise_of_a_small_site():
    """One epoch is 100 steps at the large sites and one step at the small one, whose gradient is noise."""
    sizes, noise = [3200, 3200, 32], np.random.default_rng(0).normal(size=(31, 50))

    def descend_site(arrays, job):
        k = int(job.site)
        for step in range(sizes[k] // 32):
            gradients = job.correct_gradients(arrays, {"w": arrays["w"] + (noise[job.round] if k == 2 else 0)})
            arrays["w"] = arrays["w"] - job.training.learning_rate * gradients["w"]
            job.report(step + 1)
        return arrays, sizes[k]

    task = foedus.ArrayTask(name="toy", initial=lambda seed: {"w": np.zeros(50, np.float32)}, train=descend_site)
    keys = {"training": EPOCHS, "protection": "masks", "algorithm": "scaffold", "evaluation": {"every": 0}}
    history = foedus.simulate(dict.fromkeys("012", task), rounds=30, **keys)
    one_step = 0.05 * 32 / sum(sizes)  # the share of the noise in one round of FedAvg
    assert history.model.trainable_D.std() < 30 * one_step  # stretched to 100 steps, it would exceed 100 times that
