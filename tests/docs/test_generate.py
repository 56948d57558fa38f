"""The generator of the reference pages. ``make check`` verifies that the committed pages are current."""

import ast
import importlib
import inspect
import runpy
from pathlib import Path

import pytest
from click.testing import CliRunner
from foedus.core.configuration import Settings
from foedus.errors import ConfigError
from foedus.plan import Plan
from foedus.planning.resolver import fit_plan

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture(scope="module")
def generator():
    return runpy.run_path(ROOT / "docs" / "generate.py")


@pytest.mark.slow
def test_check_fails_on_an_edited_page(generator, tmp_path):
    def run(*flags):
        return CliRunner().invoke(generator["main"], ["--out", str(tmp_path), *flags])

    assert run().exit_code == run("--check").exit_code == 0
    page = tmp_path / "plan.md"
    row = "| `deadline_seconds` | number > 0 | `120.0` |"
    assert row in page.read_text()
    page.write_text(page.read_text().replace(row, row.replace("120", "60")))
    result = run("--check")
    assert result.exit_code == 1
    assert "plan.md is out of date" in result.output


def test_documented_definitions_are_the_exported_ones(generator):
    for module in generator["API"].keys() - {"foedus.simulations.flower"}:
        exports = importlib.import_module(module)
        for name in generator["list_api"](module).keys() & vars(exports).get("__all__", ()):
            if isinstance(node := generator["find_definition"](module, name), generator["Definition"]):
                assert ast.get_docstring(node) == inspect.getdoc(getattr(exports, name)), name


def test_an_unknown_member_is_an_error(generator):
    node = generator["find_definition"]("foedus", "TorchTask")
    with pytest.raises(SystemExit, match="TorchTask does not define fit"):
        list(generator["render_definition"](node, "TorchTask", ["fit"]))


def test_the_table_of_coordinators_says_what_gossip_accepts(generator):
    def fit(**keys):
        plan = Plan.model_validate({"name": "study", "task": "task", "coordinator": "gossip"} | keys)
        return fit_plan(plan, 5).gossip.mixing

    page = "\n".join(generator["render_capabilities"]())
    assert f"| secure aggregation | yes | yes | {fit()} mixing | no |" in page
    assert f'| [aggregator] | yes | yes | only `"robust"`: {fit(aggregator="robust")} mixing | yes |' in page
    with pytest.raises(ConfigError, match=r"\[aggregator\] needs"):
        fit(aggregator={"name": "median", "f": 1})
    with pytest.raises(ConfigError, match="cannot hide the models"):
        fit(aggregator="robust", privacy="none")


def test_a_key_without_a_description_is_an_error(generator):
    class Example(Settings):
        """Example settings."""

        rate: float = 0.1

    with pytest.raises(SystemExit, match=r"Example\.rate"):
        list(generator["render_settings"](Example))
