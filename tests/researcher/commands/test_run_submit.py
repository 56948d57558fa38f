"""``foedus run submit --task``, its summary, and runs addressed by name, against a real server."""

import json
from pathlib import Path
from textwrap import indent

import foedus
import pytest
from click.testing import CliRunner
from foedus.cli import root
from foedus.errors import NotFound
from foedus.researcher.commands.run_summary import format_summary
from opt_outs import PLAIN, PLAIN_TOML
from real_sites import TASK
from threaded_federation import load_toy, serve

FACTORY = f'def make(name="toy"):\n{indent(TASK, "    ")}\n    return toy\n'.replace('"toy",', "name,")
SUBMIT = "run submit plan.toml --task task.py:make"
WAITING = PLAIN | {"rounds": 1, "training": {"steps": 1}, "cohort": {"minimum": 3}}  # there are only two sites


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    with serve(tmp_path_factory.mktemp("federation")) as home:
        yield foedus.connect(home)


@pytest.fixture(autouse=True)
def project(client, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("FOEDUS_OPERATOR", str(client.home))
    Path("task.py").write_text(FACTORY)


def write_plan(name, more=""):
    Path("plan.toml").write_text(f'name = "{name}"\ntask = "toy"\nrounds = 1\ntraining.steps = 1\n{PLAIN_TOML}{more}')


def invoke(line, *, fails=False):
    result = CliRunner().invoke(root, line.split(), catch_exceptions=fails)
    assert bool(result.exit_code) == fails, result.output
    return result


def test_a_study_needs_neither_a_model_file_nor_an_id(client):
    write_plan("study")
    invoke(f"{SUBMIT} --dry-run")
    invoke(f"{SUBMIT} --watch")
    invoke("task init task.py:make expected")
    invoke("run fetch study initial fetched")
    assert Path("fetched").read_bytes() == Path("expected").read_bytes()
    assert {Path(name).stat().st_mode & 0o777 for name in ("fetched", "expected")} == {0o600}
    invoke("run extend study --rounds 1")
    invoke("run watch study")
    assert client.show("study").round == 2
    invoke("run evaluate study --watch")
    invoke("run delete study --yes")
    with pytest.raises(NotFound, match="no run has the name or id 'study'"):
        client.show("study")


@pytest.mark.parametrize("flag", ["", "--watch"])
def test_a_submission_prints_one_summary_and_only_warnings(client, flag):
    write_plan("summary", 'evaluation.metric = "auc"\naggregator.name = "median"\ncohort.minimum = 2')
    output = invoke(f"{SUBMIT} {flag}").output
    result = invoke(f"{SUBMIT} --json")
    created = json.loads(result.stdout)["data"]
    assert "sending the code" in result.stderr
    assert output.count(format_summary(client.wait(created["id"]))) == 1
    assert {notice["level"] for notice in created["notices"]} == {"info", "warning"}
    for notice in created["notices"]:
        assert output.count(notice["text"]) == (notice["level"] == "warning")


@pytest.mark.parametrize(
    ("line", "more", "message"),
    [
        ("run submit plan.toml", "", "pass --task"),
        ("run submit plan.toml --with name=toy", "", "--with needs --task"),
        (f"{SUBMIT} --with name=other", "", "the given task is named 'other'"),
        (f"{SUBMIT} --skip head", "", "--skip needs --model"),
        (SUBMIT, 'model = "pretrained"', "already names the model"),
    ],
)
def test_a_missing_or_conflicting_model_is_refused(client, line, more, message):
    write_plan("refused", more)
    Path("pretrained").touch()
    result = invoke(line, fails=True)
    assert message in f"{result.output} {result.exception} {getattr(result.exception, 'hint', '')}"
    assert "refused" not in [run.name for run in client.runs()]


def test_a_name_that_begins_another_id_changes_neither_run(client):
    first = client.submit(WAITING, load_toy())
    second = client.submit(WAITING | {"name": first.id[:8]}, load_toy())
    for verb in ("stop --yes", "delete --yes", "pause"):
        assert f"{first.id}, {second.id}" in str(invoke(f"run {verb} {second.name}", fails=True).exception)
    assert client.status(second.name).id == first.id
    assert [client.stop(run).state for run in (first, second)] == ["stopped", "stopped"]
