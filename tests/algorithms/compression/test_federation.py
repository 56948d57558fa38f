"""Compression between a real server and real sites, with and without secure aggregation."""

import logging

import foedus
import numpy as np
import pytest
from committee_federation import Consortium
from compressed_federation import count_traffic, hold, set_up, submit
from compressed_task import SIZE, count_differing, make, run_top_k, step
from foedus.algorithms.compression import Block, load_codec
from foedus.protos.v1 import operations_pb2

pytestmark = pytest.mark.slow

INITIAL_D = make().initial(0).trainable_D
RANDOM_K = {"name": "random-k"}


@pytest.fixture
async def group(tmp_path):
    async with Consortium(tmp_path) as group:
        yield group


def sample(values_D, round):
    """Return what random-k with its defaults decodes to."""
    sampled_D, indices_K = np.zeros_like(values_D), load_codec("random-k").select(Block(size=SIZE, round=round))
    sampled_D[indices_K] = 4 * values_D[indices_K]
    return sampled_D


def simulate(count, rounds, frozen=0, **keys):
    tasks = {f"s{index}": make(index, frozen=frozen) for index in range(count)}
    return foedus.simulate(tasks, rounds=rounds, **{"training": {"epochs": 1}} | keys)


@pytest.mark.sample("round-files")
@pytest.mark.parametrize("frozen", [0, 100, 100_000], ids=["no-base", "small-base", "round-files"])
async def test_sites_rebuild_each_model_from_a_patch_as_in_simulate(group, frozen, caplog):
    await set_up(group, 2, frozen=frozen)
    compression = {"name": "top-k", "download": "int8"}
    run = await submit(group, 3, 2, make(frozen=frozen).initial(0), compression=compression)
    await group.until(lambda: group.fed.runs.find(run).state == "finished")
    model = group.local.model(group.fed.rounds.last(run).model_sha256)
    history = simulate(2, 3, frozen, compression=compression)
    np.testing.assert_array_equal(model.trainable_D, history.model.trainable_D)
    up, down = count_traffic(group, run)
    assert 2 * sum(up.values()) == history.rounds[-1].upload_bytes == 6 * (4 + 4 * SIZE // 25)
    assert SIZE < down[2] < 4 * SIZE / 3.9
    assert 4 * SIZE < down[3] < 4.1 * SIZE  # the exact model, without the base
    assert "patch_failed" not in caplog.text
    assert len(list(group.fed.blobs.folder.iterdir())) <= 5  # no patch or residual outlives the run


async def test_a_site_catches_up_by_patches_and_a_new_site_downloads_the_model(group):
    await set_up(group, 4)
    keys = {"cohort": {"count": 1}, "evaluation": {"every": 0}, "compression": {"download": "int8"}}
    run = await submit(group, 16, 1, **keys)
    np.testing.assert_array_equal((await group.finished(run)).trainable_D, simulate(4, 16, **keys).model.trainable_D)
    gaps = set()
    for site in group.homes:
        down, previous = count_traffic(group, run, site)[1], -99
        for round, num_bytes in sorted(down.items()):
            gap, previous = min(4, round - previous), round  # four patches would be larger than the model
            assert num_bytes == pytest.approx(gap * SIZE, rel=0.02)
            assert (num_bytes > 4 * SIZE) == (gap == 4)
            gaps.add(gap)
    assert gaps == {1, 2, 3, 4}


async def test_a_site_whose_last_model_is_damaged_downloads_the_whole_next_one(group, caplog):
    caplog.set_level(logging.WARNING)
    await set_up(group, 1)
    gate, compression = hold(group, 0, 1), {"download": "int8"}
    run = await submit(group, 3, 1, compression=compression)
    await group.until((group.folder / "trains-0-1").exists)
    (held,) = group.homes["s0"].models.iterdir()
    held.write_bytes(held.read_bytes()[:-4] + bytes(4))
    gate.unlink()
    model = await group.finished(run)
    np.testing.assert_array_equal(model.trainable_D, simulate(1, 3, compression=compression).model.trainable_D)
    assert "patch_failed" in caplog.text


async def test_a_restarted_server_keeps_compressed_uploads_and_its_residual(group):
    await set_up(group, 2)
    gate, compression = hold(group, 1, 2), {"name": "top-k", "download": "top-k"}
    run = await submit(group, 4, 2, compression=compression)
    await group.until(lambda: "s0" in (parts := group.parts(run, 2)) and parts["s0"].verdict == "accepted")
    await group.server.aclose()
    await group.start_server()
    assert group.parts(run, 2)["s0"].verdict == "accepted"
    gate.unlink()
    model = await group.finished(run)
    np.testing.assert_array_equal(model.trainable_D, simulate(2, 4, compression=compression).model.trainable_D)


@pytest.mark.parametrize("target", [None, 1.0], ids=["exact", "stopped-at-a-patched-model"])
async def test_an_extended_run_has_every_file_that_it_names(group, target):
    await set_up(group, 1)
    run = await submit(group, 3, 1, compression={"download": "top-k"}, evaluation={"target": target})
    await group.finished(run)
    gate = hold(group, 0, 5)
    request = operations_pb2.ExtendRunRequest(run=run, rounds=3 if target is None else 5, target=-1.0)
    await group.local.operator().ExtendRun(request)
    await group.until((group.folder / "trains-0-5").exists)
    assert group.fed.runs.blobs_in_use() <= {path.name for path in group.fed.blobs.folder.iterdir()}
    gate.unlink()
    model = await group.finished(run)
    assert count_traffic(group, run)[1][4] < 4 * SIZE / 24
    if target is not None:  # the residual has survived the stop
        expected = simulate(1, 6, compression={"download": "top-k"})
        np.testing.assert_array_equal(model.trainable_D, expected.model.trainable_D)


async def test_an_update_that_misses_its_round_leaves_the_residual_unchanged(group):
    await set_up(group, 2)
    gate = hold(group, 1, 2)
    run = await submit(group, 3, 2, compression={"name": "top-k"}, cohort={"minimum": 2, "quorum": 1})
    await group.until(lambda: "s0" in (parts := group.parts(run, 2)) and parts["s0"].verdict == "accepted")
    await group.until((group.folder / "trains-1-2").exists)
    group.skip(1000, run, 2)
    model = await group.finished(run)
    gate.unlink()
    assert count_differing(model.trainable_D, run_top_k(INITIAL_D, [[0, 1], [0], [0, 1]])) <= 10


@pytest.mark.sample
async def test_masks_give_the_weighted_mean_of_the_sampled_updates_in_a_quarter_of_the_bytes(group):
    await set_up(group, 3)
    run = await submit(group, 2, 3, protection="auto", compression=RANDOM_K)
    expected_D = INITIAL_D
    for round in (1, 2):
        expected_D = expected_D + sample(np.average([step(expected_D, i) for i in range(3)], 0, [1, 2, 3]), round)
    np.testing.assert_allclose((await group.finished(run)).trainable_D, expected_D, atol=1e-6)
    assert count_traffic(group, run)[0] == dict.fromkeys((1, 2), 8 * SIZE // 4 + 64)


async def test_masks_clip_the_compressed_updates_and_survive_a_dropout(group):
    await set_up(group, 6)
    hold(group, 5, 1)
    keys = {"cohort": {"minimum": 6, "quorum": 5}, "secure": {"clip_norm": 1.0}}
    run = await submit(group, 1, 6, protection="masks", compression=RANDOM_K, **keys)
    await group.until(lambda: sum(part.verdict == "accepted" for part in group.parts(run).values()) == 5)
    await group.stop(5)
    group.skip(1000, run)
    sent = [sample(step(INITIAL_D, index), 1) for index in range(5)]
    mean_D = np.average([sent_D / np.linalg.norm(sent_D) for sent_D in sent], 0, [1, 2, 3, 4, 5])
    assert min(map(np.linalg.norm, sent)) > 1
    np.testing.assert_allclose((await group.finished(run)).trainable_D, INITIAL_D + mean_D, atol=1e-6)


@pytest.mark.parametrize("mechanism", ["distributed", "central"])
async def test_noise_covers_every_coordinate_that_a_masked_sum_reveals(group, mechanism):
    await set_up(group, 5)
    keys = {"secure": {"clip_norm": 1.0, "noise": "skellam", "noise_multiplier": 1.0}}
    if mechanism == "central":
        privacy = {"unit": "site", "clip_norm": 1.0, "noise_multiplier": 1.0}
        keys = {"privacy": privacy, "cohort": {"count": 5}, "secure": {"clip_norm": 1.0}}
    run = await submit(group, 1, 5, protection="masks", compression=RANDOM_K, evaluation={"every": 0}, **keys)
    sent = [sample(step(INITIAL_D, index), 1) for index in range(5)]
    clipped_D = np.sum([sent_D / np.linalg.norm(sent_D) for sent_D in sent], 0)
    noise_D = 5 * ((await group.finished(run)).trainable_D - INITIAL_D) - clipped_D
    assert 0.96 < noise_D[clipped_D != 0].std() < 1.2  # the sites' noise allows for one colluder


async def test_the_committee_computes_a_robust_rule_on_the_sampled_coordinates(group):
    await set_up(group, 5)
    keys = {"protection": "auto", "aggregator": {"name": "median", "f": 1}}
    run = await submit(group, 2, 5, compression=RANDOM_K | {"download": "bf16"}, **keys)
    expected_D = INITIAL_D
    for round in (1, 2):
        expected_D = expected_D + sample(np.median([step(expected_D, index) for index in range(5)], 0), round)
    np.testing.assert_allclose((await group.finished(run)).trainable_D, expected_D, atol=2e-3)
    whole = await submit(group, 1, 5, make().initial(1), **keys)
    await group.finished(whole)
    assert count_traffic(group, whole, "s4")[0][1] > 3.5 * count_traffic(group, run, "s4")[0][1]  # not a member
