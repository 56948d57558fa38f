"""The typical study, which must succeed at its first attempt because its budget can be spent only once."""

import logging
from unittest.mock import Mock

import foedus
import pytest
import torch
from foedus import PooledMetrics
from foedus.core import extensions
from opt_outs import OPEN_POLICY
from reviewed_sites import (
    approve,
    list_charges,
    list_homes,
    list_reserving,
    make_task,
    settle,
    until,
)
from safetensors.torch import load_file

# Stating the default of approve_studies leaves the approvals to the test.
POLICY = {"approve_studies": True, "datasets": {"site": {"unit": "person"}}}
PLAN = {"rounds": 6, "privacy": {"target_epsilon": 8}}


def list_warnings(run):
    return [notice.text for notice in run.notices if notice.level == "warning"]


def make_unequal_tasks(num_sites):
    return {f"site-{seed}": make_task(seed, 180 + 60 * (seed % 4)) for seed in range(num_sites)}


@pytest.mark.quick
def test_four_default_sites_get_a_model_and_metrics_at_the_first_attempt(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(extensions, "load_module", load := Mock(wraps=extensions.load_module))
    caplog.set_level(logging.INFO, "foedus")
    sizes = {"anna": 120, "bert": 180, "cleo": 240, "dora": 360}
    metrics = PooledMetrics("binary", predict=lambda model, batch: (model(batch[0]), batch[1]))
    tasks = {site: make_task(seed, size, metrics=metrics) for seed, (site, size) in enumerate(sizes.items())}
    with foedus.local_federation(tasks, policy=POLICY, folder=tmp_path / "federation") as federation:
        client, homes = federation.client, list_homes(federation)
        assert list_warnings(client.review(PLAN, tasks["anna"])) == []
        run = client.submit(PLAN, tasks["anna"])
        assert list_warnings(run) == []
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
    assert load.call_args_list == []
    assert list_warnings(run) == []
    model = torch.nn.Linear(8, 2)
    model.load_state_dict(load_file(tmp_path / "model.safetensors"))
    held_out = [row for task in tasks.values() for row in task.test_data()]
    accuracy = sum(int(model(x).argmax()) == label for x, label, _ in held_out) / len(held_out)
    assert accuracy > 0.8
    assert [number for number, _ in run.curve("accuracy")] == [1, 2, 3, 4, 5, 6]
    assert run.curve("accuracy")[-1][1] == pytest.approx(accuracy, abs=0.1)
    assert (run.verdict.status, run.verdict.sites) == ("improved", tuple(sizes))
    assert run.verdict.baseline in ("initial", "before_training")
    assert 7.9 < run.verdict.epsilon <= 8
    for site in sizes:
        guarantee = run.privacy_by_site[site]
        assert guarantee.unit == "person"
        assert 7.9 < guarantee.training_epsilon <= 8
        assert 7.9 < guarantee.held_out_epsilon <= 8


@pytest.mark.slow
@pytest.mark.parametrize("num_sites", [5, 10])
def test_more_sites_get_no_warning(num_sites):
    tasks = make_unequal_tasks(num_sites)
    with foedus.local_federation(tasks, policy=POLICY | {"approve_studies": False}) as federation:
        client = federation.client
        run = client.submit(PLAN, tasks["site-0"])
        until(lambda: client.status(run).state not in ("queued", "running"), seconds=280)
        run = client.show(run)
    assert (run.state, run.reason, list_warnings(run)) == ("finished", "", [])


@pytest.mark.slow
@pytest.mark.parametrize("num_sites", [4, 5, 10])
def test_a_simulation_logs_no_warning(num_sites, caplog):
    history = foedus.simulate(make_unequal_tasks(num_sites), PLAN)
    assert list_warnings(history) == []
    assert [record.message for record in caplog.records if record.levelno >= logging.WARNING] == []


@pytest.mark.slow
def test_sites_without_a_budget_send_noisy_metrics_under_dp_sgd():
    tasks, plan = make_unequal_tasks(2), PLAN | {"rounds": 2}
    with foedus.local_federation(tasks, policy=OPEN_POLICY) as federation:
        client = federation.client
        review, run = client.review(plan, tasks["site-0"]), settle(client, client.submit(plan, tasks["site-0"]))
    assert [site.metrics for site in review.sites] == ["private"] * 2
    assert "evaluation_exact" not in {notice.code for notice in (*review.notices, *run.notices)}
    assert all(0 < run.privacy_by_site[site].held_out_epsilon <= 8 for site in tasks)
