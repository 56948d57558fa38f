"""The typical study, which must succeed at its first attempt because its budget can be spent only once."""

import logging

import foedus
import pytest
import torch
from foedus import PooledMetrics
from reviewed_sites import (
    README_PLAN,
    approve,
    list_charges,
    list_homes,
    list_reserving,
    make_task,
    settle,
    until,
)
from safetensors.torch import load_file

POLICY = {
    "protections": ["masks", "committee"],
    "approve_studies": True,
    "datasets": {"risk": {"max_epsilon": 8.0, "unit": "person"}},
}


@pytest.mark.quick
def test_four_strict_sites_get_a_model_and_metrics_at_the_first_attempt(tmp_path, caplog):
    caplog.set_level(logging.INFO, "foedus")
    sizes = {"anna": 120, "bert": 180, "cleo": 240, "dora": 360}
    metrics = PooledMetrics("binary", predict=lambda model, batch: (model(batch[0]), batch[1]))
    tasks = {site: make_task(seed, size, metrics=metrics) for seed, (site, size) in enumerate(sizes.items())}
    with foedus.local_federation(tasks, policy=POLICY, folder=tmp_path / "federation") as federation:
        client, homes = federation.client, list_homes(federation)
        run = client.submit(README_PLAN, tasks["anna"])
        for site in ("anna", "bert", "cleo"):
            assert homes[site].pinned_roster_key() is not None
            study = approve(homes[site], run.id)
            assert (study.requested_epsilon, study.conflicts) == (8, ())
        until(lambda: list_reserving(homes["cleo"]))
        assert not any(map(list_charges, homes.values()))
        approve(homes["dora"], run.id)
        run = settle(client, run)
        assert (run.state, run.reason) == ("finished", "")
        assert run.plan["aggregator"]["name"] == "agreement"
        client.fetch(run, "last", tmp_path / "model.safetensors")
        until(lambda: not any(map(list_reserving, homes.values())))

    assert "work_refused" not in caplog.text
    model = torch.nn.Linear(8, 2)
    model.load_state_dict(load_file(tmp_path / "model.safetensors"))
    held_out = [row for task in tasks.values() for row in task.test_data()]
    accuracy = sum(int(model(x).argmax()) == label for x, label, _ in held_out) / len(held_out)
    assert accuracy > 0.8
    assert [number for number, _ in run.curve("accuracy")] == [1, 2, 3, 4, 5, 6]
    assert run.curve("accuracy")[-1][1] == pytest.approx(accuracy, abs=0.1)
    for site in sizes:
        guarantee = run.privacy_by_site[site]
        assert guarantee.unit == "person"
        assert 7.9 < guarantee.training_epsilon <= 8
        assert 7.9 < guarantee.held_out_epsilon <= 8
