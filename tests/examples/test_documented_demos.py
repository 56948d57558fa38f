"""Every documented command of the heart disease demos trains a useful model."""

import re

import pytest
from demo_commands import (
    COMMANDS,
    TEXT_COMMANDS,
    check_budgets,
    enter_checkout,
    parse_command,
    run_command,
    split_command,
)
from foedus.examples.heart.data import HOSPITALS

HEART_COMMANDS = [command for command in COMMANDS if command not in TEXT_COMMANDS]


def check_hospitals(run, options):
    result = run.result
    assert (result["protection"], result["aggregator"]) == ("committee", "agreement")
    assert result["attack"] == "informed"
    assert result["updates"] == dict.fromkeys([*HOSPITALS, "attacker"], result["rounds"])
    assert result["auc"] > 0.7 > 0.5 > result["undefended_auc"]  # wide margins: the DP noise is not seeded
    check_budgets(result["privacy"]["spent"])

    *lines, last = (run.stderr + run.stdout).splitlines()
    assert len(run.stderr.splitlines()) <= 6
    assert max(map(len, lines)) <= 80
    assert last == f"Report: {run.folder.resolve() / 'foedus-demo.html'}"
    report = (run.folder / "foedus-demo.html").read_text()
    assert report.index("ROC and calibration curves") < report.index("Privacy statement")
    for name, key in [("This federation", "accuracy"), ("Undefended mean", "undefended_accuracy")]:
        assert any(line.startswith(name) and f" {result[key]:.2f} " in line for line in lines)
        assert any(f">{name}<" in line and f">{result[key]:.2f}<" in line for line in report.splitlines())


def check_heart(run, options):
    result, rule = run.result, options["aggregator"]
    assert (result["coordinator"], result["attack"]) == (options["coordinator"], options["attack"])
    assert f"{result['accuracy']:.3f}" in run.stdout
    if options["attack"] and rule == "mean":
        assert result["accuracy"] < 0.55
    else:
        assert result["accuracy"] > result["centralised_accuracy"] - 0.06
        assert result["auc"] > 0.8

    if options["coordinator"] == "gossip":
        assert result["protection"] == "none"
    elif rule == "mean":
        assert (result["protection"], result["left_out"]) == ("masks", {})
        assert all(result["updates"][hospital] for hospital in HOSPITALS)
    else:
        assert result["protection"] == "committee"
    if rule == "robust":
        assert f'"robust" selected {result["aggregator"]}' in run.stderr
        assert result["left_out"] == {}
    if options["coordinator"] == "asynchronous":
        assert "40 models from buffers of 3 updates" in run.stdout
    if options["privacy"]:
        check_budgets(result["privacy"]["spent"])
        assert 0 < abs(result["evaluation"]["accuracy"] - result["accuracy"]) < 0.04
        statement = run.stdout.partition("\nrun: ")[2].partition(" (this run")[0]
        assert statement.count("ε = 7.99") == 2  # for the training and the test patients
        assert re.findall(r"ledger of [\w ]+: (.*)", run.stdout) == [statement] * len(HOSPITALS)


CHECKS = {"hospitals": check_hospitals, "heart": check_heart}


def test_commands_are_found_in_every_source():
    assert {
        "make demo",
        "make demo AGGREGATOR=multi-krum",  # make help
        "foedus demo heart --privacy",  # a code span
        "foedus demo hospitals",  # a code block
    } <= set(COMMANDS)


@pytest.mark.parametrize("command", HEART_COMMANDS)
def test_command_selects_a_demo(command, tmp_path, monkeypatch):
    enter_checkout(tmp_path, monkeypatch)
    name, _ = parse_command(split_command(command))
    assert name in CHECKS


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("command", HEART_COMMANDS)
def test_command_gives_a_useful_result(command, tmp_path, monkeypatch):
    name, run, options = run_command(command, enter_checkout(tmp_path, monkeypatch))
    CHECKS[name](run, options)
