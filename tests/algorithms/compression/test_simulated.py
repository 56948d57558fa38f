"""Compressed runs in ``simulate``: results against references, both runtimes, and the reported bytes."""

import foedus
import numpy as np
import pytest
from compressed_task import SIZE, count_differing, make, run_top_k, target
from foedus.simulations.inprocess.cohort import sample_cohort
from foedus.simulations.resolution import adapt_plan
from foedus.simulations.virtual.fleet import INSTANT_FLEET, Fleet, Machine
from plain_runs import plain_plan

TASKS = {f"s{index}": make(index) for index in range(4)}
INITIAL_D = make().initial(0).trainable_D
OPTIMUM_D = np.average([target(index) for index in range(4)], 0, [1, 2, 3, 4])


def simulate(rounds=5, tasks=TASKS, **keys):
    return foedus.simulate(tasks, rounds=rounds, **{"training": {"epochs": 1}, "evaluation": {"every": 0}} | keys)


def distance(history):
    return np.linalg.norm(history.model.trainable_D - OPTIMUM_D) / np.linalg.norm(INITIAL_D - OPTIMUM_D)


def test_top_k_with_partial_participation_follows_the_equations():
    plan = plain_plan(name="p", task="toy", rounds=6, training={"steps": 1}, cohort={"count": 2})
    cohorts = [[int(site[1]) for site in sample_cohort(adapt_plan(plan, TASKS), TASKS, n)] for n in range(1, 7)]
    history = simulate(6, cohort={"count": 2}, compression={"name": "top-k"})
    assert count_differing(history.model.trainable_D, run_top_k(INITIAL_D, cohorts)) <= 10
    assert 24 < 6 * 2 * 4 * SIZE / history.rounds[-1].upload_bytes <= 25


@pytest.mark.parametrize("name", ["bf16", "int8", "random-k"])
def test_a_codec_reaches_the_optimum_with_its_defaults(name):
    assert distance(simulate(32, compression={"name": name})) < 2e-3


def test_random_k_overshoots_if_sites_converge_locally_unless_it_does_not_rescale():
    keys = {"server_optimizer": {"name": "fedavg", "learning_rate": 4.0}}  # 80% of the way in each round
    assert distance(simulate(12, compression={"name": "random-k"}, **keys)) > 5
    assert distance(simulate(12, compression={"name": "random-k", "parameters": {"rescale": False}}, **keys)) < 0.01


@pytest.mark.parametrize("download", ["int8", "top-k"])
def test_the_last_model_is_exact_however_coarse_the_downloads(download):
    step_D = target(9)
    task = foedus.ArrayTask(
        name="drift",
        initial=lambda seed: {"w": INITIAL_D},
        train=lambda arrays, job: ({"w": arrays["w"] + step_D}, 1),
        evaluate=lambda arrays: (1, {"loss": 0.0}),
    )
    history = simulate(12, {"a": task}, compression={"download": download})
    np.testing.assert_allclose(history.model.trainable_D, INITIAL_D + 12 * step_D, rtol=1e-5, atol=1e-6)
    per_round = np.diff([round.download_bytes for round in history.rounds])
    assert (4 * SIZE / per_round > {"int8": 3.9, "top-k": 24}[download]).all()


@pytest.mark.parametrize("name", ["top-k", "random-k"])
def test_the_real_server_gives_the_same_model_as_the_in_process_loop(name):
    keys = {"compression": {"name": name, "download": "int8"}, "cohort": {"count": 3}}
    timed, untimed = simulate(4, fleet=INSTANT_FLEET, **keys), simulate(4, **keys)
    np.testing.assert_array_equal(timed.model.trainable_D, untimed.model.trainable_D)
    assert timed.rounds[-1].upload_bytes == untimed.rounds[-1].upload_bytes
    assert timed.rounds[-1].download_bytes == pytest.approx(untimed.rounds[-1].download_bytes, rel=0.01)


@pytest.mark.parametrize("name", ["top-k", "random-k"])
def test_an_asynchronous_run_decodes_each_update_for_the_round_that_assigned_it(name):
    keys = {
        "coordinator": "asynchronous",
        "buffer": {"size": 2},
        "fleet": Fleet(typical=Machine(step_seconds=1.0), spread=0.5),
    }
    compression = {"name": name, "fraction": 0.5, "download": "int8"}
    assert distance(simulate(24, compression=compression, **keys)) < 0.15


def test_central_dp_clips_what_the_server_decodes():
    privacy = {"unit": "site", "clip_norm": 0.01, "noise_multiplier": 1e-3}
    history = simulate(1, compression={"name": "random-k"}, privacy=privacy, cohort={"count": 4})
    assert 0.009 < np.linalg.norm(history.model.trainable_D - INITIAL_D) < 0.01001


def test_the_residual_of_an_excluded_update_does_not_advance():
    def make_site(values):
        return foedus.ArrayTask(
            name="given",
            initial=lambda seed: {"w": np.zeros(1000, np.float32)},
            train=lambda arrays, job: ({"w": arrays["w"] + np.float32(values[job.round - 1])}, 1),
            evaluate=lambda arrays: (1, {"loss": 0.0}),
        )

    tasks = {"a": make_site([100, 0, 0]), "b": make_site([0, 0, 0])}
    history = simulate(3, tasks, compression={"name": "top-k"}, aggregator={"reject_norm": 10})
    assert not history.model.trainable_D.any()
    tasks["a"] = make_site([0.5, 100, 0])  # the first residual outlives the excluded update
    history = simulate(3, tasks, compression={"name": "top-k"}, aggregator={"reject_norm": 10})
    assert history.model.trainable_D.sum() == 2 * 128 * 0.25


def test_uploads_under_masks_are_counted_at_their_masked_size():
    plain, masked = simulate(2), simulate(2, protection="auto")
    compressed = simulate(2, protection="auto", compression={"name": "random-k"})
    assert plain.rounds[-1].upload_bytes == 2 * 4 * 4 * SIZE
    assert masked.rounds[-1].upload_bytes == 2 * 4 * (8 * SIZE + 64)
    assert compressed.rounds[-1].upload_bytes == 2 * 4 * (8 * SIZE // 4 + 64)
