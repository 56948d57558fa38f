"""The examples in the simulation guide run in order."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
from foedus.simulations.scenarios.settings import read_scenario
from foedus.simulations.scenarios.sites import build_sites

PAGE = Path(__file__).resolve().parents[2] / "docs" / "guides" / "simulation.md"


@pytest.mark.slow
def test_the_code_runs_from_top_to_bottom(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("foedus.client_sdk.adaptation.recipe.MAX_TRIALS", 1)
    names: dict[str, Any] = {}
    for block in re.findall(r"```python.*?\n(.*?)```", PAGE.read_text(), re.DOTALL):
        exec(re.sub(r'(rounds=|"rounds": )20', r"\g<1>2", block).replace("[2, 8]", "[8]"), names)  # noqa: S102
    assert len(names["history"].rounds) == 2


def test_the_scenario_can_be_simulated(tmp_path: Path) -> None:
    (found,) = re.findall(r"```toml.*?\n(.*?)```", PAGE.read_text(), re.DOTALL)
    path = tmp_path / "mine.toml"
    path.write_text(found)
    scenario = read_scenario(str(path))
    assert [len(build_sites(case).tasks) for case in scenario.cases.values()] == [5, 5]
