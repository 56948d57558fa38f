"""Scenario files: shared settings, per-case overrides and validation errors."""

from __future__ import annotations

from pathlib import Path

import pytest
from foedus.errors import ConfigError
from foedus.simulations.scenarios.settings import list_bundled, read_scenario

FILE = """
title = "Two ways"
task = "own.py:task"

[partition]
sites = 4

[plan]
privacy = "none"
protection = "none"
rounds = 5
training = { epochs = 1 }

[cases.alike]
published = 0.9

[cases.skewed]
partition = { kind = "dirichlet", alpha = 0.1 }
plan.training.proximal_mu = 1.0
"""


def written(folder: Path, text: str) -> str:
    path = folder / "mine.toml"
    path.write_text(text)
    return str(path)


def test_a_case_says_only_what_it_has_otherwise(tmp_path: Path) -> None:
    scenario = read_scenario(written(tmp_path, FILE), ["plan.rounds = 2"])
    alike, skewed = scenario.cases.values()
    assert (scenario.name, alike.published, alike.plan.rounds) == ("mine", 0.9, 2)
    assert skewed.partition is not None
    assert (skewed.partition.sites, skewed.partition.alpha) == (4, 0.1)
    assert (skewed.plan.training.epochs, skewed.plan.training.proximal_mu) == (1, 1.0)
    assert skewed.task == f"{tmp_path}/own.py:task"


def test_one_without_cases_is_a_case(tmp_path: Path) -> None:
    text = FILE.partition("[cases")[0]
    assert list(read_scenario(written(tmp_path, text)).cases) == [""]


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("rounds = 5", "rounds = 5\nround = 5", r"mine\.toml: cases\.alike\.plan\.round is not a known key"),
        ("alpha = 0.1", "minimum = 1", "a partition of kind dirichlet needs alpha"),
        ("published", 'measure = "rounds"\npublished', "measuring rounds needs plan.evaluation.target"),
        (
            "published",
            'measure = "seconds"\nplan.evaluation.target = 0.1\npublished',
            "measuring seconds needs a fleet",
        ),
        (
            "[partition]",
            'comparisons = [{ case = "alike", to = "alik", by = "ratio", published = 5 }]\n[partition]',
            "has no case 'alik'",
        ),
        ("published", "publisht", "cases.alike.publisht is not a known key"),
    ],
)
def test_a_fault_is_told_with_its_place(tmp_path: Path, old: str, new: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        read_scenario(written(tmp_path, FILE.replace(old, new)))


def test_there_is_no_such_scenario() -> None:
    with pytest.raises(ConfigError, match="there is no scenario 'fed-hart'") as missing:
        read_scenario("fed-hart")
    assert missing.value.hint == "did you mean fed-heart?"
    with pytest.raises(ConfigError, match=r"'plan\.rounds' is not valid TOML"):
        read_scenario("fed-heart", ["plan.rounds"])


@pytest.mark.parametrize("name", list_bundled())
def test_what_is_shipped_is_valid(name: str) -> None:
    assert read_scenario(name).source
