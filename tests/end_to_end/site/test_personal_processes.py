"""Personalised runs on real processes: kill -9, export during the run, a cluster layout and tables."""

import time

import foedus
import numpy as np
import pandas as pd
import personal_task
import pytest
from click.testing import CliRunner
from foedus.cli import root
from foedus.client_sdk.config.cluster import ParallelLayout
from foedus.client_sdk.storage.state_store import StateStore
from foedus.models.modelfile import ModelFile
from foedus.simulations.local import LocalFederation
from loopback import plan
from opt_outs import OPEN_POLICY
from personal_task import TRAINING, assert_matches, make, run_reference
from tabular_data import FEATURES, make_patients, make_plan, write_sites

pytestmark = pytest.mark.slow

ENTRY = f"{personal_task.__file__}:make"


def wait_until(condition):
    deadline = time.monotonic() + 300
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def export(home, run):
    fetched = foedus.fetch_site_model(home.path, run, home.path / "own", personal=True, overwrite=True)
    return ModelFile.open(fetched.path).read(), fetched


def submit(federation, algorithm, initial, rounds, sites):
    cohort = {"minimum": sites, "deadline_seconds": 600}
    wanted = plan(rounds=rounds, algorithm={"name": algorithm}, training=TRAINING, cohort=cohort, evaluation={})
    return federation.submit(wanted, initial)


def test_personal_models_survive_kill_and_can_be_exported_during_the_run(tmp_path):
    initial, gate = make().initial(0), tmp_path / "gate"
    with LocalFederation(tmp_path, policy=OPEN_POLICY) as federation:
        federation.start_server()
        homes = [federation.add_site(f"site-{index}", ENTRY, {"index": index, "gate": str(gate)}) for index in (0, 1)]
        for home in homes:
            federation.start_site(home.path.name)
        for algorithm in ("fedbn", "fedper", "ditto"):
            run = submit(federation, algorithm, initial, 1, 2)
            assert federation.wait(run, seconds=300).state == "finished"
            gate.touch()
            federation.client.extend(run, 2)
            wait_until((reached := gate.with_suffix(".reached")).exists)
            model, fetched = export(homes[0], run)
            assert_matches(model, run_reference(algorithm, initial, 2, 1)[1][0])
            assert (fetched.personal_round, "running" in fetched.warnings[0]) == (1, True)

            for name in ("server", "site-0"):
                federation.kill(name)
            gate.unlink()
            federation.start_server()
            federation.start_site("site-0")
            assert federation.wait(run, seconds=300).state == "finished"
            reached.unlink()
            for home, own in zip(homes, run_reference(algorithm, initial, 2, 3)[1], strict=True):
                wait_until(lambda home=home, run=run: StateStore(home.state).find_counted_round(run) == 3)
                assert_matches(export(home, run)[0], own)


def test_a_cluster_keeps_its_personal_weights(tmp_path):
    initial = make(norm="layer").initial(0)
    with LocalFederation(tmp_path, policy=OPEN_POLICY) as federation:
        federation.start_server()
        home = federation.add_site("site-0", ENTRY, {"norm": "layer"}, layout=ParallelLayout(dp=2))
        federation.start_site("site-0")
        for algorithm in ("fedper", "ditto"):
            cohort = {"minimum": 1, "deadline_seconds": 600}
            run = federation.submit(
                plan(rounds=2, algorithm={"name": algorithm}, training=TRAINING, cohort=cohort), initial
            )
            assert (shown := federation.wait(run, seconds=600)).state == "finished", shown.reason
            wait_until(lambda run=run: StateStore(home.state).has_ended(run))
            shared, (own,) = run_reference(algorithm, initial, 1, 2, "layer")
            federation.fetch(run, "last", tmp_path / "global", overwrite=True)
            assert_matches(ModelFile.open(tmp_path / "global").read(), shared)  # the only site's upload
            assert_matches(export(home, run)[0], own)


def test_a_site_predicts_with_its_own_intercept(tmp_path):
    files = write_sites(tmp_path, patients := make_patients(1500), (0.3, 0.3, 0.4))
    (table := pd.read_csv(files[0])).assign(cost=table.cost + 20_000).to_csv(files[0], index=False)
    sites = {"tables": {file.stem: file for file in files}, "policy": {"algorithms": ["*", "fedper"]}}
    with foedus.local_federation(**sites, columns=[*FEATURES, "cost"], folder=tmp_path / "homes") as federation:
        run = federation.client.wait(
            federation.client.submit(make_plan(epsilon=6, rounds=12, algorithm={"name": "fedper"}, aggregator="mean"))
        )
        assert run.state == "finished"
        patients.to_csv(new := tmp_path / "new.csv", index=False)
        predicted = []
        for site in ("site-0", "site-1"):
            home, out = tmp_path / "homes" / site, tmp_path / f"{site}-predictions.csv"
            wait_until(lambda home=home: StateStore(home / "state").has_ended(run.id))
            command = ["site", "predict", str(new), "--personal", "--home", str(home), "--out", str(out)]
            assert (result := CliRunner().invoke(root, command)).exit_code == 0, result.output
            predicted.append(pd.read_csv(out).predicted_cost)
    assert np.ptp(difference := predicted[0] - predicted[1]) < 1
    assert difference.mean() > 5000
