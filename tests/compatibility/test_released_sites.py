"""Site processes of the release work with the current server, in cohorts shared with current sites."""

import foedus
import numpy as np
import pytest
from foedus.protos.v1.common_pb2 import PHASE_TRAIN
from release import CURRENT, V0_1
from release_federation import GOSSIP, MASKS, TASK, Federation, reference_model

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def release():
    return V0_1.export()


def run_federation(folder, versions):
    with Federation(folder) as federation:
        federation.start_server()
        for index, version in enumerate(versions):
            federation.enrol(index, version)
            federation.start(index, version)
        federation.sign_roster()
        yield federation
        for index, version in enumerate(versions):
            assert f"imported {version.path or foedus.__file__}" in federation.log(f"site-{index}")


@pytest.fixture(scope="module")
def five_sites(tmp_path_factory, release):
    yield from run_federation(tmp_path_factory.mktemp("five"), [release, CURRENT, release, CURRENT, CURRENT])


@pytest.fixture(scope="module")
def ten_sites(tmp_path_factory, release):
    yield from run_federation(tmp_path_factory.mktemp("ten"), [release, CURRENT] * 5)


@pytest.mark.parametrize(("settings", "seed"), [("", 1), (MASKS, 2)], ids=["plain", "masks"])
def test_fedavg_matches_reference(five_sites, settings, seed):
    run = five_sites.submit_plan(settings, sites=5, rounds=2, seed=seed)
    five_sites.finish(run)
    np.testing.assert_allclose(five_sites.last_model(run), reference_model(range(5), rounds=2, seed=seed), atol=1e-4)


@pytest.mark.parametrize(
    "settings", ["", MASKS + "\nsecure = { colluders = 0 }", GOSSIP], ids=["plain", "masks", "gossip"]
)
def test_released_sites_refuse_training_parameters(five_sites, settings):
    five_sites.json("task", "init", f"{TASK}:task_for", five_sites.folder / "initial", "--with", "index=0", "--seed", 4)
    plan = five_sites.folder / "parameters.toml"
    plan.write_text(
        'name = "toy"\ntask = "toy"\nmodel = "initial"\nrounds = 1\ncohort = { minimum = 5, quorum = 3 }\n'
        f"training = {{ steps = 1, parameters = {{ gamma = 2 }} }}\n{settings}\n"
    )
    (round,) = five_sites.finish(five_sites.json("run", "submit", plan)["id"]).rounds
    trained = {part.site: part for part in round.participations if part.phase == PHASE_TRAIN}
    assert {site for site, part in trained.items() if part.verdict == "accepted"} == {"site-1", "site-3", "site-4"}
    assert "UPGRADE-foedus-for-training-parameters" in trained["site-0"].reason


def test_released_sites_refuse_a_schedule_over_the_run(five_sites):
    five_sites.json("task", "init", f"{TASK}:task_for", five_sites.folder / "initial", "--with", "index=0", "--seed", 5)
    plan = five_sites.folder / "schedule.toml"
    plan.write_text(
        'name = "toy"\ntask = "toy"\nmodel = "initial"\nrounds = 1\ncohort = { minimum = 5, quorum = 3 }\n'
        'training = { steps = 1, schedule = "cosine", schedule_span = "run" }\n'
    )
    (round,) = five_sites.finish(five_sites.json("run", "submit", plan)["id"]).rounds
    trained = {part.site: part for part in round.participations if part.phase == PHASE_TRAIN}
    assert {site for site, part in trained.items() if part.verdict == "accepted"} == {"site-1", "site-3", "site-4"}
    assert "UPGRADE-foedus-for-schedules-across-rounds" in trained["site-0"].reason


@pytest.mark.parametrize(
    "settings", ["", MASKS + "\nsecure = { colluders = 0 }", GOSSIP], ids=["plain", "masks", "gossip"]
)
def test_released_sites_never_train_for_an_algorithm(five_sites, settings):
    five_sites.finish(five_sites.submit_plan(sites=5, rounds=1, seed=6))  # all sites are connected at submission
    plan = five_sites.folder / "algorithm.toml"
    plan.write_text(
        'name = "toy"\ntask = "toy"\nmodel = "initial"\nrounds = 1\ncohort = { minimum = 5, quorum = 3 }\n'
        f'training = {{ steps = 1 }}\nalgorithm = {{ name = "fedprox", mu = 0 }}\n{settings}\n'
    )
    run = five_sites.finish(five_sites.json("run", "submit", plan)["id"])
    trained = {part.site: part for part in run.rounds[0].participations if part.phase == PHASE_TRAIN}
    assert {site for site, part in trained.items() if part.verdict == "accepted"} == {"site-1", "site-3", "site-4"}
    assert "lacks the algorithm 'fedprox': upgrade foedus there" in trained["site-0"].reason
    assert any(notice.text.startswith("site-0, site-2 cannot take part") for notice in run.notices)


@pytest.mark.parametrize("settings", ["", MASKS + "\nsecure = { colluders = 0 }"], ids=["plain", "masks"])
def test_released_sites_never_train_for_a_codec(five_sites, settings):
    five_sites.json("task", "init", f"{TASK}:task_for", five_sites.folder / "initial", "--with", "index=0", "--seed", 7)
    plan = five_sites.folder / "compression.toml"
    plan.write_text(
        'name = "toy"\ntask = "toy"\nmodel = "initial"\nrounds = 1\ncohort = { minimum = 5, quorum = 3 }\n'
        f'training = {{ steps = 1 }}\ncompression = {{ name = "random-k" }}\n{settings}\n'
    )
    run = five_sites.finish(five_sites.json("run", "submit", plan)["id"])
    trained = {part.site: part for part in run.rounds[0].participations if part.phase == PHASE_TRAIN}
    assert {site for site, part in trained.items() if part.verdict == "accepted"} == {"site-1", "site-3", "site-4"}
    assert "lacks the codec 'random-k': upgrade foedus there" in trained["site-0"].reason


def test_released_sites_take_part_in_a_masked_run_with_compressed_downloads(five_sites):
    run = five_sites.submit_plan(f'{MASKS}\ncompression = {{ download = "int8" }}', sites=5, rounds=3, seed=8)
    five_sites.finish(run)
    np.testing.assert_allclose(five_sites.last_model(run), reference_model(range(5), rounds=3, seed=8), atol=5e-3)


def test_run_that_needs_released_sites_for_an_algorithm_fails_with_the_fix(five_sites):
    run = five_sites.wait(five_sites.submit_plan('algorithm = { name = "fedprox", mu = 0 }', sites=5, rounds=1, seed=7))
    assert run.state == "failed"
    assert "site-0, site-2 refused (ConfigError: the site lacks the algorithm 'fedprox': upgrade" in run.reason


def test_released_sites_accept_a_roster_with_submitters_and_a_signed_plan(five_sites):
    five_sites.check_signed_run(seed=41)


def test_query_counts_every_site(five_sites):
    mean, histogram = five_sites.run_query()["answer"]["answers"]  # of the ages 0 to 49
    assert mean["estimates"][0]["value"] == pytest.approx(24.5)
    assert [estimate["value"] for estimate in histogram["estimates"][:2]] == [15, 35]


def test_gossip_ends_with_the_mean_at_every_site(five_sites):
    run = five_sites.submit_plan(GOSSIP, sites=5, rounds=2, seed=3)
    five_sites.finish(run)
    expected_D = reference_model(range(5), rounds=2, seed=3, weighted=False)
    for index in range(5):
        np.testing.assert_allclose(five_sites.own_model(f"site-{index}", run).trainable_D, expected_D, atol=1e-5)
    five_sites.json("audit", "verify", *(five_sites.home(index) / "merges" / run for index in range(5)))


@pytest.mark.parametrize(("protection", "seed"), [("sketch", 1), ("shares", 2)])
def test_secure_multi_krum_excludes_the_outlier(ten_sites, protection, seed):
    settings = f'protection = "{protection}"\naggregator = {{ name = "multi-krum", f = 1, m = 7 }}'
    run = ten_sites.submit_plan(settings, sites=10, rounds=1, seed=seed)
    (round,) = ten_sites.finish(run).rounds
    selected = [
        int(part.site[-1]) for part in round.participations if (part.phase, part.verdict) == (PHASE_TRAIN, "accepted")
    ]
    assert len(selected) == 7
    assert 9 not in selected
    expected_D = reference_model(selected, rounds=1, seed=seed, weighted=False)
    np.testing.assert_allclose(ten_sites.last_model(run), expected_D, atol=1e-3)


@pytest.mark.parametrize(("settings", "seed"), [("", 11), (MASKS, 12)], ids=["plain", "masks"])
def test_released_operator_submits_a_plan(five_sites, release, settings, seed, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(five_sites, "operator_version", release)
        run = five_sites.submit_plan(settings, sites=5, rounds=1, seed=seed)
    five_sites.finish(run)
    np.testing.assert_allclose(five_sites.last_model(run), reference_model(range(5), rounds=1, seed=seed), atol=1e-4)
