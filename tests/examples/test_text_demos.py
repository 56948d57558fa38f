"""Every documented command of the text demos trains a useful model. Those with 100 sites need LONG_DEMOS=1."""

import pytest
from demo_commands import (
    TEXT_COMMANDS,
    check_budgets,
    enter_checkout,
    parse_command,
    run_command,
    split_command,
)


def check_shakespeare(run, options):
    before, after = run.result["bits_per_character_before"], run.result["bits_per_character"]
    assert len(after) == 4
    assert all(after[role] < before[role] - 1 for role in after)


def check_notes(run, options):
    assert run.result["accuracy"] > run.result["majority_accuracy"] + 0.1
    check_budgets(run.result["spent"])
    assert (run.folder / "notes-adapter" / "adapter_model.safetensors").exists()


def check_hundred(run, options):
    result = run.result
    assert (len(result["site_sizes"]), len(result["attackers"])) == (options["sites"], options["attackers"])
    assert result["accuracy"]["federated"] > result["accuracy"]["alone"]
    assert 7.9 < result["epsilon"] <= 8


CHECKS = {"shakespeare": check_shakespeare, "notes": check_notes, "hundred": check_hundred}


@pytest.mark.parametrize("command", TEXT_COMMANDS)
def test_command_selects_a_demo(command, tmp_path, monkeypatch):
    enter_checkout(tmp_path, monkeypatch)
    name, _ = parse_command(split_command(command))
    assert name in CHECKS


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("command", TEXT_COMMANDS)
def test_command_gives_a_useful_result(command, tmp_path, monkeypatch):
    name, run, options = run_command(command, enter_checkout(tmp_path, monkeypatch))
    CHECKS[name](run, options)
