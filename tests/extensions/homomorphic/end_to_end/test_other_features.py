"""Homomorphic runs with tables, pooled evaluation, previews, an object store and a backup."""

import json
import shutil

import committee_task
import foedus
import numpy as np
import pytest
from foedus.models.modelfile import ModelFile
from foedus.plan import PROTECTIONS
from plain_runs import OpenFederation
from release_federation import invoke
from sklearn.metrics import r2_score
from tabular_data import FEATURES, make_patients, make_plan, write_sites

pytestmark = pytest.mark.slow

POLICY = {"protections": [*PROTECTIONS, "homomorphic"]}
PLAN = 'name = "toy"\ntask = "toy"\nrounds = 2\nprivacy = "none"\nprotection = "homomorphic"\ntraining.steps = 1\n'


def test_tables_train_with_dp_and_pooled_evaluation(tmp_path):
    tables = {file.stem: file for file in write_sites(tmp_path, make_patients(6000))}
    with foedus.local_federation(tables=tables, columns=[*FEATURES, "cost"], policy=POLICY) as federation:
        client = federation.client
        run = client.wait(client.submit(make_plan(epsilon=6, rounds=20, protection="homomorphic")))
        model = client.fetch(run, "best", tmp_path / "model.safetensors").path
    (patients := make_patients(1000, seed=1)).to_csv(tmp_path / "new.csv", index=False)
    predicted = foedus.predict(model, tmp_path / "new.csv").columns["predicted_cost"]
    assert r2_score(patients.cost, predicted.astype(float)) > 0.8
    assert run.frame().mae.iloc[-1] < 0.5 * patients.cost.std()


def test_a_run_in_an_object_store_goes_on_from_a_backup(tmp_path, database_url, storage_url):
    (plan := tmp_path / "plan.toml").write_text(PLAN)
    home = tmp_path / "server"
    with OpenFederation(tmp_path, database=database_url, storage=storage_url) as federation:
        federation.start_server()
        for index in range(3):
            federation.add_site(
                f"s{index}", committee_task.ENTRY, {"index": index, "folder": str(tmp_path)}, policy=POLICY
            )
            federation.start_site(f"s{index}")
        federation.sign_roster(as_submitter=True)
        run = federation.client.wait(federation.client.submit(plan, committee_task.initial_model())).id
        invoke("server", "backup", tmp_path / "backup.tar", home)
        federation.kill("server")
        shutil.move(federation.operator / "run-keys", tmp_path / "keys")
        shutil.rmtree(home)
        invoke("server", "restore", tmp_path / "backup.tar", home)
        federation.start_server()
        with pytest.raises(foedus.errors.NotFound, match="its key is not in"):
            federation.client.fetch(run, "last", tmp_path / "model")
        shutil.move(tmp_path / "keys", federation.operator / "run-keys")
        federation.client.extend(run, 1)
        assert federation.wait(run).state == "finished"
        model = ModelFile.open(federation.client.fetch(run, "last", tmp_path / "model").path).read()

    values = committee_task.start_values()
    for round in (1, 2, 3):
        values = values + np.mean([committee_task.compute_step(values, index, round) for index in range(3)], 0)
    np.testing.assert_allclose(model.trainable_D, values, atol=1e-6)

    shown = invoke("site", "preview", "toy", tmp_path / "out", "--plan", plan, "--home", tmp_path / "s0", "--json")
    assert "every site of the run can if the server gives them this file" in json.dumps(json.loads(shown))
