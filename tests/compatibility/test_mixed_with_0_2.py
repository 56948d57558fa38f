"""Sites and the operator of release 0.2.0 work with the current server, and current sites with a 0.2.0 server."""

import json
from contextlib import closing

import foedus
import numpy as np
import pytest
from foedus.core.clock import SystemClock
from foedus.errors import RoundFailed, VersionMismatch
from foedus.extensions.analytics.analyses.results import Results
from foedus.extensions.analytics.query import Query
from foedus.protos.v1.common_pb2 import PHASE_TRAIN
from foedus.server.config import ServerHome
from foedus.server.storage.database import Store
from foedus.server.storage.queries import QueryRecords
from release import CURRENT, V0_2
from release_federation import (
    COMMITTEE,
    GOSSIP,
    MASKS,
    SCAFFOLD,
    Federation,
    reference_committee,
    reference_model,
    reference_scaffold,
)

pytestmark = pytest.mark.slow

SITES = range(5)
RUNS = {
    "plain": ({"seed": 1}, reference_model(SITES, rounds=3, seed=1)),
    "masks": ({"settings": MASKS, "seed": 2}, reference_model(SITES, rounds=3, seed=2)),
    "committee": ({"settings": COMMITTEE, "seed": 3}, reference_committee(rounds=3, seed=3)),
    "scaffold": (SCAFFOLD | {"seed": 4}, reference_scaffold(rounds=3, seed=4)),
}
ANALYSIS = {"name": "costs", "analysis": {"method": "linear", "outcome": "cost", "predictors": ["days"]}}
NEW_KEYS = 'cohort = { sites = ["site-0", "site-1", "site-2"], minimum = 3, reconnect_seconds = 30 }'


@pytest.fixture(scope="module")
def release():
    return V0_2.export()


def start_sites(federation, release):
    versions = [release, CURRENT, release, release, CURRENT]
    for index, version in enumerate(versions):
        federation.enrol(index, version)
        federation.add_table(index, version)
        federation.start(index, version)
    federation.json("roster", "sign", "--yes")
    yield federation
    for index, version in enumerate(versions):
        assert f"imported {version.path or foedus.__file__}" in federation.log(f"site-{index}")


@pytest.fixture(scope="module")
def federation(tmp_path_factory, release):
    """The current server, with the release's operator."""
    with Federation(tmp_path_factory.mktemp("mixed"), operator_version=release) as federation:
        federation.start_server()
        yield from start_sites(federation, release)


@pytest.fixture(scope="module")
def released_server(tmp_path_factory, release):
    with Federation(tmp_path_factory.mktemp("older"), operator_version=release) as federation:
        home = ServerHome(federation.folder / "server")
        home.database.unlink()  # the release cannot open the current schema
        create = (
            "import pathlib, sys; from foedus.server.database import Store; Store(pathlib.Path(sys.argv[1])).close()"
        )
        release.python("-c", create, home.database)
        release.python("-m", "foedus", "server", "operator", home.folder)
        federation.environment = release.environment
        federation.start_server()
        yield from start_sites(federation, release)


def check_run(federation, name):
    plan, expected_D = RUNS[name]
    shown = federation.finish(federation.submit_plan(**plan, sites=5, rounds=3))
    np.testing.assert_allclose(federation.last_model(shown.id), expected_D, atol=1e-4)
    return shown


def list_trained(round):
    return {part.site for part in round.participations if part.phase == PHASE_TRAIN}


@pytest.mark.parametrize("name", RUNS)
def test_run_matches_reference(federation, name):
    shown = check_run(federation, name)
    assert shown.best_sha256
    assert not [notice.text for notice in shown.notices if "no effect" in notice.text], "the release sends its defaults"


def test_gossip_ends_with_the_mean_at_every_site(federation):
    run = federation.finish(federation.submit_plan(GOSSIP, sites=5, rounds=2, seed=5)).id
    expected_D = reference_model(SITES, rounds=2, seed=5, weighted=False)
    for index in SITES:
        np.testing.assert_allclose(federation.own_model(f"site-{index}", run).trainable_D, expected_D, atol=1e-5)


def test_query_counts_every_site(federation):
    mean, _ = federation.run_query()["answer"]["answers"]  # of the ages 0 to 49
    assert mean["estimates"][0]["value"] == pytest.approx(24.5)


def test_repeated_tabular_submission_continues_its_run(federation):
    run = federation.submit_tabular(rounds=30)
    assert federation.client.pause(run).state == "paused"
    assert federation.submit_tabular(rounds=30) == run
    assert [list_trained(round) for round in federation.finish(run).rounds] == 30 * [{f"site-{i}" for i in SITES}]


def test_released_sites_make_a_classifier_report_averages(federation, monkeypatch):
    monkeypatch.setattr(federation, "operator_version", CURRENT)  # the operator derives the plan, with its AUC
    plan = federation.folder / "wards.toml"
    tabular = '[tabular]\ntarget = "ward"\nfeatures = ["days"]\nmodel = "logistic"\nclasses = ["medicine", "surgery"]'
    plan.write_text(f'name = "wards"\nrounds = 2\nprivacy = {{ target_epsilon = 2.0 }}\n{tabular}\n')
    shown = federation.finish(federation.json("run", "submit", plan)["id"])
    assert "accuracy" in shown.rounds[-1].evaluation_metrics
    assert json.loads(shown.rounds[-1].pooled_json)["metrics"] == []  # averages also have standard errors
    notices = {one.code: one.text for one in shown.notices}
    assert "from site-0, site-2, site-3." in notices.get("metrics_not_pooled", ""), notices


def test_released_sites_refuse_a_data_dictionary(federation, monkeypatch):
    monkeypatch.setattr(federation, "operator_version", CURRENT)
    plan = federation.folder / "defined.toml"
    tabular = '[tabular]\ntarget = "ward"\nfeatures = ["days"]\nmodel = "logistic"\nclasses = ["medicine", "surgery"]'
    dictionary = '[dictionary]\ndays = { type = "number", unit = "days" }'
    plan.write_text(f'name = "defined"\nprivacy = {{ target_epsilon = 1.0 }}\n{tabular}\n{dictionary}\n')
    with pytest.raises(RoundFailed, match=r"site-[023]: the query: dictionary is not a known key"):
        federation.json("run", "submit", plan)


def test_analyses_name_the_released_sites_and_ask_a_released_operator_to_upgrade(federation):
    with pytest.raises(RoundFailed, match=r"site-0, site-2, site-3 \(needs foedus 0\.3\.0"):
        federation.client.analyse(ANALYSIS)
    federation.terminate("server")  # a running server must be its database's only writer
    with closing(Store(ServerHome(federation.folder / "server").database)) as store:
        queries = QueryRecords(store, SystemClock())
        id = queries.create(Query.model_validate(ANALYSIS)).id
        queries.save_results(id, Results(name="costs", results=(), sites=()))
    federation.start_server()
    assert "is answered: reading the results of analyses needs foedus 0.3.0" in federation.invoke(
        "analytics", "show", id
    )


def test_analyses_ask_to_upgrade_a_released_server(released_server):
    with pytest.raises(VersionMismatch, match="the server cannot run analyses"):
        released_server.client.analyse(ANALYSIS)
    assert released_server.run_query()["state"] == "answered"


def test_released_sites_accept_a_roster_with_submitters_and_a_signed_plan(federation, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(federation, "operator_version", CURRENT)
        run = federation.check_signed_run(seed=41)
    assert federation.invoke("run", "show", run)  # the release's operator can read both
    assert federation.invoke("roster", "show")


def test_released_operator_manages_an_amended_run_with_new_keys(federation, release, monkeypatch):
    federation.finish(federation.submit_plan(sites=5, rounds=1, seed=6))  # writes the initial model
    plan = federation.folder / "named.toml"
    plan.write_text(
        f'name = "toy"\ntask = "toy"\nmodel = "initial"\nrounds = 2\ntraining = {{ steps = 1 }}\n{NEW_KEYS}'
    )
    with monkeypatch.context() as patch:
        patch.setattr(federation, "operator_version", CURRENT)
        federation.terminate("site-0")  # the run waits for it
        run = federation.json("run", "submit", plan)["id"]
        federation.json("run", "amend", run, "--add-site", "site-3", "--remove-site", "site-0")
    federation.start(0, release)
    waiting = federation.submit_plan(sites=9, rounds=1, seed=6)
    for verb in ("pause", "resume", "stop"):
        federation.json("run", verb, waiting, "--yes")
    federation.invoke("run", "watch", run)
    federation.invoke("run", "extend", run, "--rounds", 1, "--watch")
    np.testing.assert_allclose(federation.last_model(run), reference_model([1, 2, 3], rounds=3, seed=6), atol=1e-5)
    for command in (f"run show {run}", "run ls", "server status", "server sites ls", "roster show", "analytics ls"):
        assert federation.invoke(*command.split())
    federation.invoke("run", "export", run, "--csv", federation.folder / "metrics.csv")
    federation.invoke("run", "report", run, federation.folder / "report.html")
    assert "site-3" in (federation.folder / "report.html").read_text()
    program = "import foedus, sys; print(len(foedus.connect(sys.argv[1]).show(sys.argv[2]).rounds))"
    assert release.python("-c", program, federation.operator, run) == "3\n"
    federation.json("run", "delete", run, "--yes")


@pytest.mark.parametrize("name", ["masks", "committee"])
def test_current_sites_work_with_a_released_server(released_server, name):
    check_run(released_server, name)


def test_strict_sites_need_no_consent_beside_a_released_contributor(tmp_path, release):
    with Federation(tmp_path) as federation:
        federation.start_server()
        for index, version in enumerate([CURRENT, CURRENT, release, CURRENT, CURRENT]):
            federation.enrol(index, version)
            policy = federation.home(index) / "policy.toml"
            policy.write_text('protections = ["masks", "committee"]\n' + policy.read_text())
            federation.start(index, version)
        federation.sign_roster()
        settings = COMMITTEE + "\nevaluation = { every = 0 }"
        shown = federation.finish(federation.submit_plan(settings, sites=5, rounds=2, seed=3))
        np.testing.assert_allclose(federation.last_model(shown.id), reference_committee(rounds=2, seed=3), atol=1e-4)


def test_strict_site_tells_a_released_server_to_use_equal_weights(released_server):
    policy = released_server.home(1) / "policy.toml"
    before = policy.read_text()
    policy.write_text(f'protections = ["masks"]\n{before}')
    try:
        refused = released_server.wait(released_server.submit_plan(MASKS, sites=5, rounds=1, seed=21))
        uniform = f'{MASKS}\naggregator = {{ weighting = "uniform" }}'
        shown = released_server.finish(released_server.submit_plan(uniform, sites=5, rounds=1, seed=21))
    finally:
        policy.write_text(before)
    assert refused.state == "failed"
    assert 'aggregator.weighting = "uniform"' in refused.reason
    expected_D = reference_model(SITES, rounds=1, seed=21, weighted=False)
    np.testing.assert_allclose(released_server.last_model(shown.id), expected_D, atol=1e-4)
