"""Per-person DP in a real federation: statements, ledgers, policies and runs that continue from an earlier model."""

import json

import foedus
import pytest
import torch
from click.testing import CliRunner
from foedus.cli import root
from foedus.client_sdk.losses import ClassificationLoss
from foedus.privacy import PoissonSampledGaussian, epsilon
from opt_outs import OPEN_POLICY
from plain_runs import plain_plan

pytestmark = pytest.mark.slow

PRIVATE = {
    "privacy": {"unit": "example", "noise_multiplier": 2.0, "ignore_noise_limit": True},
    "evaluation": {"privacy": {"bounds": {"loss": [0, 5]}, "target_epsilon": 1.0}},
}


def build_model():
    """The frozen layer is large enough for the server to store it as a separate base."""
    return torch.nn.Sequential(
        torch.nn.Linear(3, 200).requires_grad_(False),
        torch.nn.Linear(200, 60).requires_grad_(False),
        torch.nn.Linear(60, 2),
    )


def make_task(seed, named=True):
    """40 training and 10 held-out patients with 1 to 5 scans each."""
    generator = torch.Generator().manual_seed(seed)

    def scans(patients):
        rows = [(torch.randn(3, generator=generator), p % 2, f"MRN{p}") for p in patients for _ in range(1 + p % 5)]
        return rows if named else [row[:2] for row in rows]

    training, held_out = scans(range(40)), scans(range(40, 50))
    return foedus.TorchTask(
        name="scans",
        model=build_model,
        loss=ClassificationLoss(),
        train_data=lambda: training,
        test_data=lambda: held_out,
        person=2 if named else None,
    )


def run(federation, model, **changes):
    values = {
        "name": "p",
        "task": "scans",
        "rounds": 2,
        "training": {"steps": 3, "batch_size": 10},
    }
    return federation.client.wait(federation.client.submit(plain_plan(**values | changes), model))


def run_ledger(folder, site, *words):
    result = CliRunner().invoke(root, ["ledger", *words, "--home", str(folder / site)], catch_exceptions=False)
    return json.loads(result.output)["data"] if "--json" in words else result.output


def expect(num_units):
    steps = PoissonSampledGaussian(noise_multiplier=2.0, sampling_probability=10 / num_units, steps=6)
    return pytest.approx(epsilon([steps], 1e-5))


def test_statements_name_their_unit_and_cover_earlier_runs(tmp_path):
    tasks = {"east": make_task(0, named=False), "north": make_task(1)}
    with foedus.local_federation(tasks, folder=tmp_path, policy=OPEN_POLICY) as federation:

        def fetch(earlier):
            return federation.client.fetch(earlier, path=tmp_path / earlier.id).path

        first = run(federation, tasks["north"], **PRIVATE)
        east, north = first.privacy_by_site.values()
        assert (east.unit, east.training_epsilon) == ("example", expect(120))
        assert (north.unit, north.training_epsilon, north.disjoint) == ("person", expect(40), True)
        assert f"at north, {north}" in first.privacy
        assert not first.earlier_runs
        weights = {part.site: part.num_examples for part in first.rounds[0].participations if part.phase == "train"}
        assert weights == {"east": 120, "north": 40}
        assert str(north) in run_ledger(tmp_path, "north", "show")
        for site, unit in (("east", "example"), ("north", "person")):
            assert run_ledger(tmp_path, site, "show", "--json")[0]["unit"] == unit
            assert run_ledger(tmp_path, site, "export", "--json")[0]["use"]["unit"] == unit

        second = run(federation, fetch(first), **PRIVATE)
        combined = second.to_json()["combined_privacy_by_site"]["north"]
        assert (combined["training_epsilon"] / 2, combined["delta"], combined["unit"]) == (expect(40), 2e-5, "person")
        assert f"together with run {first.id}" in second.privacy

        plain = run(federation, fetch(second))
        last = run(federation, fetch(plain), **PRIVATE)
        assert last.earlier_runs == (first.id, second.id, plain.id)
        assert "no combined guarantee, because exact results left east, north" in last.privacy
        assert "initial_model_not_private" in {notice.code for notice in last.notices}
    assert not [path for path in tmp_path.rglob("*") if path.is_file() and b"MRN4" in path.read_bytes()]


def test_policy_refuses_a_task_that_names_no_person(tmp_path):
    tasks = {"east": make_task(0, named=False), "north": make_task(1)}
    policy = OPEN_POLICY | {"max_epsilon": 8.0, "datasets": {"site": {"unit": "person"}}}
    with foedus.local_federation(tasks, folder=tmp_path, policy=policy) as federation:
        shown = run(federation, tasks["north"], cohort={"quorum": 1}, **PRIVATE)
    assert [part.site for part in shown.rounds[0].participations if part.site == "east"] == []
    assert shown.reason.startswith("went on without east")
    assert "protects dataset site per person" in shown.reason
    assert run_ledger(tmp_path, "east", "export", "--json") == []
    assert shown.privacy_by_site["north"].unit == "person"


def test_automatic_settings_learn_from_people(caplog):
    generator = torch.Generator().manual_seed(0)

    def draw(patients):
        rows = []
        for patient in patients:
            own = 20 + torch.randn(8, generator=generator) + 2.0 * (patient % 2)
            count = 60 if patient % 97 == 0 else 1 + patient % 5
            rows += [(own + torch.randn(8, generator=generator), patient % 2, patient) for _ in range(count)]
        return rows

    training, held_out = draw(range(600)), draw(range(600, 800))
    task = foedus.TorchTask(
        name="scans",
        model=lambda: torch.nn.Linear(8, 2),
        loss=ClassificationLoss(),
        metrics=foedus.PooledMetrics("multiclass", 2),
        train_data=lambda: training,
        test_data=lambda: held_out,
        person=2,
    )
    privacy = {"unit": "example", "tune": "auto", "target_epsilon": 4.0}
    history = foedus.simulate(task, plan=plain_plan(name="p", task="scans", rounds=10, privacy=privacy), sites=3)
    assert task.evaluate(history.model).metrics["accuracy"] > 0.9
    assert "per person" in history.privacy
    assert "dp_sgd_example_skipped" not in {record.msg for record in caplog.records}


def test_simulation_states_the_same_guarantee():
    plan = {"name": "p", "task": "scans", "rounds": 2, "training": {"steps": 3, "batch_size": 10}} | PRIVATE
    history = foedus.simulate(make_task(1), plan=plain_plan(**plan), sites=2)
    assert history.privacy.startswith(f"training records: ε = {expect(20).expected:.4g} at δ = 1e-05 per person")
    assert "no person is in both sets" in history.privacy
