"""The examples in the manual work. A fence's title, such as ``title="plan.toml"``, says how to check it."""

import subprocess
import sys
import tomllib

import pytest
from foedus.core.configuration import validate
from foedus.errors import ConfigError
from foedus.plan import Plan
from foedus.planning.check.verdict import require_runnable
from foedus.simulations.scenarios.settings import read_scenario
from manual import DOCS, EXAMPLES, FORMATS, PLAN_KEYS, TITLED, write_page_files

FEDERATION_SIZES = (5, 10, 20, 100)
# Guides whose first example needs a server, a model or files, with the test module that runs it.
TESTED_ELSEWHERE = {
    "adapting.md": "client_sdk/adaptation/test_site_adaptation.py",
    "flower.md": "simulations/flower/test_guide.py",
}
OPENING_LINES = 30


def select(matches):
    return pytest.mark.parametrize("example", [example for example in EXAMPLES if matches(example.title)], ids=str)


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
        assert guide.stem in (DOCS.parent / "tests" / test).read_text(encoding="utf-8")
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
