"""The heart example with differential privacy: accuracy is preserved, and each hospital's ledger records its ε."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest
from click.testing import CliRunner
from foedus.cli import root
from foedus.examples import heart
from foedus.examples.heart.baseline import evaluate_model, heart_plan, train_federated
from foedus.examples.heart.data import HOSPITALS
from foedus.examples.heart.demo import build_plan, run


def test_privacy_costs_hardly_any_accuracy() -> None:
    plan = heart_plan("private_plan")
    without = train_federated(0, plan.model_copy(update={"privacy": None}))
    # By chance alone it moves by .01 or so from run to run.
    assert evaluate_model(train_federated(0, plan), 0).accuracy > evaluate_model(without, 0).accuracy - 0.06


def test_the_private_plan_is_masked_and_evaluates_privately() -> None:
    plan = build_plan(None, None, None, private=True)
    assert plan == heart_plan("private_plan")
    assert (plan.protection, plan.evaluation.protection) == ("masks", "masks")
    assert plan.evaluation.privacy.target_epsilon == 8
    assert "[secure]" not in (Path(heart.__file__).parent / "private_plan.toml").read_text()
    assert plan.example_privacy is not None
    assert (plan.example_privacy.target_epsilon, plan.example_privacy.delta) == (8.0, 1e-5)


@pytest.mark.slow
def test_the_kept_ledgers_and_report_give_the_statement_of_the_run(tmp_path, capsys):
    homes = tmp_path / "homes"
    run(rounds=2, split=0, keep=homes, json_file=None, private=True)
    statement = capsys.readouterr().out.partition("\nrun: ")[2].partition(" (this run")[0]
    assert statement.count("ε = 7.9") == 2  # for the training and the test patients
    assert statement in (homes / "report.html").read_text()
    for home in (homes / hospital for hospital in HOSPITALS):
        assert "secure" not in tomllib.loads((home / "policy.toml").read_text())
        assert f"site: {statement}\n" in CliRunner().invoke(root, ["ledger", "show", "--home", str(home)]).stdout


def test_command_reads_environment_and_combines_attack_with_privacy(monkeypatch) -> None:
    options = {}
    monkeypatch.setattr("foedus.examples.heart.demo.run", lambda **given: options.update(given))
    CliRunner().invoke(root, ["demo", "heart"], env={"PRIVACY": "1", "ATTACK": "ipm", "AGGREGATOR": "trimmed-mean"})
    plan = build_plan(None, options["attack"], options["aggregator"], private=options["private"])
    assert (plan.protection, plan.evaluation.protection, plan.aggregator.f) == ("committee", "masks", 1)
    assert plan.privacy == heart_plan("private_plan").privacy
