"""The examples in the manual work. A fence's title, such as ``title="plan.toml"``, says how to check it."""

import re
import subprocess
import sys
import textwrap
import tomllib
from pathlib import Path
from typing import NamedTuple

import pytest
from foedus.client_sdk.config import SiteConfig
from foedus.client_sdk.policy import Policy
from foedus.core.configuration import validate
from foedus.errors import ConfigError
from foedus.plan import Plan
from foedus.planning.check.verdict import require_runnable
from foedus.planning.tabular.plan import TabularPlan
from foedus.privacy.analytics.query import Query
from foedus.server.config import ServerConfig
from foedus.simulations.scenarios.settings import read_scenario

DOCS = Path(__file__).resolve().parents[2] / "docs"
TITLED = re.compile(r'^( *)```\w+ title="([^"\n]+)"\n(.*?)^\1```', re.DOTALL | re.MULTILINE)
# An example may leave out the required keys that it is not about.
PLAN_KEYS = {"name": "n", "task": "t", "rounds": 10, "training": {"steps": 1}}
FORMATS = {
    "site.toml": (SiteConfig, {"name": "a", "federation": "f", "server": "h:1"}),
    "server.toml": (ServerConfig, {"federation": "f", "address": "h:1"}),
    "policy.toml": (Policy, {}),
    "query.toml": (Query, {"name": "n"}),
    "tabular.toml": (TabularPlan, {"name": "n"}),
}
FEDERATION_SIZES = (5, 10, 20, 100)
# Guides whose first example needs a server, a model or files, with the test module that runs it.
TESTED_ELSEWHERE = {
    "dashboard.md": "docs/test_monitoring_pages.py",
    "tracking.md": "docs/test_monitoring_pages.py",
    "huggingface.md": "docs/test_huggingface_page.py",
    "tables.md": "docs/test_table_pages.py",
    "input-files.md": "docs/test_table_pages.py",
    "statistics.md": "examples/templates/test_statistics.py",
    "flower.md": "simulations/flower/test_guide.py",
}
OPENING_LINES = 30


class Example(NamedTuple):
    page: str
    title: str
    text: str

    def __str__(self):
        return f"{self.page}:{self.title}"


def find_examples():
    for page in sorted(DOCS.rglob("*.md")):
        for _, title, text in TITLED.findall(page.read_text(encoding="utf-8")):
            yield Example(str(page.relative_to(DOCS)), title, textwrap.dedent(text))


EXAMPLES = list(find_examples())


def select(matches):
    return pytest.mark.parametrize("example", [example for example in EXAMPLES if matches(example.title)], ids=str)


def write_page_files(example, folder):
    """Write the titled blocks of the example's page. Among equal titles, the example or else the first wins."""
    same_page = [other for other in EXAMPLES if other.page == example.page]
    for block in [*reversed(same_page), example]:
        path = folder / block.title
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(block.text, encoding="utf-8")


def require_runnable_plan(text):
    plan = validate(Plan, PLAN_KEYS | tomllib.loads(text), "the example")
    refusals = []
    for num_sites in FEDERATION_SIZES:
        try:
            return require_runnable(plan, max(num_sites, plan.cohort.minimum))
        except ConfigError as error:
            refusals.append(error)
    raise refusals[0]


@pytest.mark.parametrize("guide", sorted(DOCS.glob("guides/*.md")), ids=lambda guide: guide.name)
def test_guide_opens_with_a_tested_example(guide):
    if test := TESTED_ELSEWHERE.get(guide.name):
        assert guide.name in (DOCS.parent / "tests" / test).read_text(encoding="utf-8")
        return
    text = guide.read_text(encoding="utf-8")
    first = TITLED.search(text)
    assert first is not None
    assert text.count("\n", 0, first.start()) < OPENING_LINES


@select(lambda title: title == "plan.toml")
def test_plan_can_run(example):
    assert require_runnable_plan(example.text) is not None


def test_impossible_plan_is_noticed():
    with pytest.raises(ConfigError):
        require_runnable_plan('protection = "masks"\n[aggregator]\nname = "krum"\nf = 1\n')


@select(lambda title: title in FORMATS)
def test_settings_are_valid(example):
    model, required = FORMATS[example.title]
    assert isinstance(validate(model, required | tomllib.loads(example.text), str(example)), model)


@select(lambda title: title == "scenario.toml")
def test_scenario_is_valid(example, tmp_path):
    write_page_files(example, tmp_path)
    assert read_scenario(str(tmp_path / example.title)).cases


@pytest.mark.slow
@select(lambda title: title.endswith(".py"))
def test_script_runs(example, tmp_path):
    write_page_files(example, tmp_path)
    done = subprocess.run([sys.executable, example.title], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
