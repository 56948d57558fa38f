"""The operator's typed client, against a real server and real sites on loopback."""

import asyncio
import sys
from contextlib import ExitStack
from subprocess import PIPE, Popen

import foedus
import numpy as np
import pytest
from foedus.errors import ConfigError, ConnectionFailed, NotFound, PolicyRefused, RoundFailed, ServerUnreachable
from foedus.models.modelfile import ModelFile, write_model
from foedus.plan import Plan
from opt_outs import PLAIN, PLAIN_TOML
from query_federation import ages_of, query_trial
from real_sites import TASK, serving
from safetensors.numpy import save_file
from services import reserve_port
from threaded_federation import load_toy, serve

PLAN = PLAIN | {"rounds": 3, "training": {"steps": 1}, "cohort": {"minimum": 2}, "evaluation": {"metric": "auc"}}
TOML = PLAIN_TOML + 'name = "toy"\ntask = "toy"\nrounds = 3\n[training]\nsteps = 1\n[cohort]\nminimum = 2\n'
WAITING = PLAN | {"cohort": {"minimum": 3}}  # there are only two sites


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    with serve(tmp_path_factory.mktemp("federation")) as home:
        yield foedus.connect(home)


@pytest.fixture(scope="module")
def task():
    return load_toy()


def read_weights(path):
    return ModelFile.open(path).read().arrays()["w"].tolist()


async def test_run_from_submission_to_deletion_inside_a_running_loop(client, task, tmp_path):
    run = client.wait(client.submit(PLAN, task))
    assert (run.state, run.name, run.round) == ("finished", "toy", 3)
    frame = run.frame()
    assert list(frame.columns) == ["round", "seconds", "num_sites", "train/loss", "auc"]
    assert frame[["round", "num_sites", "train/loss", "auc"]].to_numpy().tolist() == [[n, 2, 0.5, n] for n in (1, 2, 3)]
    trained = run.site_frame().query("phase == 'train'")
    assert sorted(trained.site) == ["a"] * 3 + ["b"] * 3
    assert set(trained.num_examples) == {10}
    assert run.id in [listed.id for listed in client.runs()]

    extended = client.wait(client.extend(run.id[:6], 1))
    assert extended.curve("auc") == [(1, 1), (2, 2), (3, 3), (4, 4)]
    model = client.fetch(run, "best", str(tmp_path / "best.safetensors"))
    assert (read_weights(model.path), model.sha256) == ([4] * 4, extended.best_sha256)
    assert foedus.simulate({"a": task, "b": task}, PLAN, model=model).curve("auc") == [(1, 5), (2, 6), (3, 7)]

    assert client.delete(run).freed_bytes > 0
    with pytest.raises(NotFound):
        client.show(run)


@pytest.mark.sample("file-named")
@pytest.mark.slow
@pytest.mark.parametrize("case", ["file-named", "object-model", "dict-file", "file-checkpoint", "resubmitted"])
def test_plan_and_model_forms(client, task, tmp_path, case):
    arrays = task.initial(0).arrays() | {"w": np.full(4, 10, np.float32)}
    model = type(task.initial(0)).of(task.layout(), arrays)
    path = write_model(tmp_path / "start.safetensors", model).path
    save_file(arrays, tmp_path / "checkpoint.safetensors")
    (tmp_path / "plan.toml").write_text(f'model = "start.safetensors"\n{TOML}')
    keys = PLAN | {"name": "toy", "task": "toy"}
    arguments = {
        "file-named": lambda: [str(tmp_path / "plan.toml")],
        "object-model": lambda: [Plan.model_validate(keys), model],
        "dict-file": lambda: [keys, path],
        "file-checkpoint": lambda: [tmp_path / "plan.toml", tmp_path / "checkpoint.safetensors"],
        "resubmitted": lambda: [client.wait(client.submit(keys, task)).plan, path],
    }[case]()
    run = client.wait(client.submit(*arguments))
    assert read_weights(client.fetch(run, path=tmp_path / "last.safetensors").path) == [13] * 4


@pytest.mark.parametrize(
    ("plan", "model", "message"),
    [
        (PLAN | {"name": "toy", "task": "toy"}, None, "model is missing"),
        (PLAN | {"task": "other"}, "task", "is for task 'other'"),
        (PLAN | {"round": 2}, "task", "round is not a known key"),
        (PLAN | {"name": "toy", "task": "toy"}, len, "expected a task"),
        (3, "task", "expected a Plan"),
    ],
)
def test_invalid_submission_names_the_cause(client, task, plan, model, message):
    with pytest.raises(ConfigError, match=message):
        client.submit(plan, task if model == "task" else model)


def test_timeout_pause_resume_and_stop(client, task):
    run = client.submit(WAITING, task)
    with pytest.raises(TimeoutError, match="has done 0 rounds"):
        client.wait(run, timeout=0.05)
    assert client.show(run).frame().empty
    events = client.watch(run)
    assert next(events).name == "watch_began"
    assert client.pause(run).state == "paused"
    assert client.resume(run).state in ("queued", "running")
    assert client.stop(run).ended
    names = [event.name for event in events]
    assert ("run_paused" in names, names[-1]) == (True, "run_stopped")
    with pytest.raises(RoundFailed, match="stopped"):
        client.wait(run)


def test_wait_reports_each_pause_at_once(client, task):
    run, lines = client.submit(WAITING, task), []

    def answer(line):
        lines.append(line)
        if len(lines) == 2:
            client.stop(run)
            return
        client.resume(run)
        client.pause(run)

    client.pause(run)
    with pytest.raises(RoundFailed, match="stopped"):
        client.wait(run, 60, warn=answer)
    assert lines == [f"run {run.id} is paused: paused by an operator"] * 2


def test_sites_are_listed_without_operators(client):
    assert [(site.name, site.connected, site.tasks) for site in client.sites()] == [(n, True, ("toy",)) for n in "ab"]
    assert {member.role for member in client.members()} == {"site", "operator"}


def test_connect_uses_the_environment_and_shows_hints(client, tmp_path, monkeypatch):
    monkeypatch.setenv("FOEDUS_OPERATOR", str(client.home))
    assert foedus.connect().home == client.home
    with pytest.raises(ConfigError, match="no operator credentials") as caught:
        foedus.connect(tmp_path)
    assert caught.value.__notes__ == [caught.value.hint]


@pytest.mark.slow
def test_watch_reconnects_after_a_restart_and_gives_up_without_one(task, tmp_path):
    listen = f"127.0.0.1:{reserve_port()}"
    with serve(tmp_path, (), listen=listen) as home:
        client = foedus.connect(home)
        run = client.submit(WAITING, task)
        patient, impatient = client.watch(run), client.watch(run, reconnect_seconds=0)
        assert next(patient).name == next(impatient).name == "watch_began"
    with pytest.raises(ConnectionFailed):
        list(impatient)
    with pytest.raises(ServerUnreachable):
        foedus.connect(home)
    with serve(tmp_path, (), listen=listen):
        assert any(event.name == "watch_began" for event in patient)
        client.stop(run)
        assert [event.name for event in patient][-1] == "run_stopped"


@pytest.mark.slow
def test_the_watch_command_outlasts_a_restart(task, tmp_path):
    listen = f"127.0.0.1:{reserve_port()}"
    with ExitStack() as stack:
        with serve(tmp_path, (), listen=listen) as home:
            client = foedus.connect(home)
            run = client.submit(WAITING, task)
            command = [sys.executable, "-m", "foedus", "run", "watch", run.id, "--json", "--operator", client.home]
            watch = stack.enter_context(Popen(command, stdout=PIPE, stderr=PIPE, text=True))
            stack.callback(watch.kill)
            assert "watch_began" in watch.stdout.readline()
        assert "reconnecting for up to 600 s" in watch.stderr.readline()
        with serve(tmp_path, (), listen=listen):
            client.stop(run)
            output, errors = watch.communicate()
    assert watch.returncode == 1
    assert f"run {run.id} stopped" in output + errors


@pytest.mark.slow
def test_history_has_the_cumulative_site_level_epsilon(tmp_path):
    source = TASK.replace('"running": np.ones(2, np.float32), "seen": np.array([3])', "").replace("roles=", ")  # ")
    privacy = {"unit": "site", "clip_norm": 1.0, "noise_multiplier": 1.0}
    with serve(tmp_path, source=source) as home:
        client = foedus.connect(home)
        run = client.wait(client.submit(PLAN | {"privacy": privacy, "cohort": {"count": 2}}, load_toy(source)))
    epsilons = list(run.frame().site_epsilon)
    assert epsilons[0] < epsilons[1] < epsilons[2]
    assert f"ε = {epsilons[2]:.4g}" in run.privacy


@pytest.mark.slow
async def test_query_returns_typed_answers_that_can_be_shown_again(tmp_path):
    question = {"kind": "mean", "column": "age", "low": 0, "high": 120}
    async with query_trial(tmp_path, 5) as trial, serving(trial.local, *trial.homes):

        def ask():  # in a thread, because the server shares this test's loop
            client = foedus.connect(trial.local.home.operator)
            answers = client.query({"name": "ages", "questions": [question]})
            with pytest.raises(PolicyRefused):
                client.query({"name": "names", "questions": [question | {"column": "patient"}]})
            assert client.show_query("ages").id == client.queries()[0].id
            return answers, client.show_query(client.queries()[0])

        answers, shown = await asyncio.to_thread(ask)
    ages = np.concatenate([ages_of(place) for place in range(5)])
    (row,) = answers.frame().itertuples()
    assert (row.column, row.value, row.num_records) == ("age", pytest.approx(ages.mean(), abs=0.01), len(ages))
    assert (shown.answers, [site.verdict for site in shown.sites]) == (answers, ["accepted"] * 5)
