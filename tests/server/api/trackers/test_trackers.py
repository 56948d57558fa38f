"""Exports to CSV, TensorBoard and MLflow, read back with the real libraries."""

import csv
import importlib.util
import json
import socket
import threading
from dataclasses import replace

import foedus
import pytest
from foedus.errors import ConfigError, ExportFailed
from foedus.server.api.messages import RunDetails, read_run
from foedus.server.api.results import Round
from foedus.server.api.trackers import following
from loopback import plan
from made_results import make
from opt_outs import PLAIN
from shell import Shell
from threaded_federation import load_toy, serve

PLAN = PLAIN | {"rounds": 3, "training": {"steps": 1}, "cohort": {"minimum": 2}, "evaluation": {"metric": "auc"}}
ODD_NAMES = ["loss", "loss/main", "dice[0 of 2]", "../../up", "a b", "a_b", "a?b", "a*b", "<b>", "é" * 128, "=1+1"]


def make_run(num_rounds, *, evaluated=None, state="running", names=("loss",), id="3fa9"):
    """A run in which evaluation metric i of round n is i - n / 4, followed by an unfinished round."""
    evaluated = num_rounds if evaluated is None else evaluated
    rounds = [
        {
            "number": n,
            "state": "evaluated" if n <= evaluated else "committed",
            "started": 1000 + 10 * n,
            "finished": 1005 + 10 * n,
            "training_metrics": {"loss": 1 / 2**n},
            "evaluation_metrics": {name: i - n / 4 for i, name in enumerate(names)} if n <= evaluated else {},
        }
        for n in range(1, num_rounds + 1)
    ] + [{"number": num_rounds + 1, "state": "collecting"}]
    settings = plan(rounds=num_rounds + 1, training={"steps": 1, "parameters": {"gamma": 2.0}}).model_dump(mode="json")
    fields = {"id": id, "name": "toy", "state": state, "created": 1000.0}
    return read_run(make(RunDetails, **fields, plan=settings), [make(Round, **one) for one in rounds])


@pytest.fixture(autouse=True)
def mlflow_offline(monkeypatch):
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    with serve(tmp_path_factory.mktemp("federation")) as home:
        yield foedus.connect(home)


def read_csv(path):
    with path.open(encoding="utf-8-sig", newline="") as file:
        return list(csv.reader(file))


def read_tensorboard(folder):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    events = EventAccumulator(str(folder)).Reload()
    return {tag: [(one.step, one.value) for one in events.Scalars(tag)] for tag in events.Tags()["scalars"]}


def read_mlflow(uri):
    from mlflow import MlflowClient

    store = MlflowClient(str(uri))
    (run,) = store.search_runs([store.get_experiment_by_name("foedus").experiment_id])
    histories = {key: store.get_metric_history(run.info.run_id, key) for key in run.data.metrics}
    return run, {key: sorted((one.step, one.value) for one in history) for key, history in histories.items()}


def test_csv_keeps_formulas_as_text_and_negative_numbers_as_numbers(tmp_path):
    names = ["=1+1", "+A1", "-1+1", "@SUM(A1)", " =1", "\t=1", "a;=1", 'a,"=1', "a\n=1", "top-1", "größe", "round"]
    foedus.CsvTracker(tmp_path / "run.csv").write(make_run(2, evaluated=1, names=names))
    header, first, second = read_csv(tmp_path / "run.csv")
    row = dict(zip(header, first, strict=True))
    safe = ["'=1+1", "'+A1", "'-1+1", "'@SUM(A1)", "' =1", "'\t'=1", "a;'=1", 'a,"=1', "a\n'=1", "top-1", "größe"]
    assert [float(row[name]) for name in [*safe, "metrics/round"]] == [i - 0.25 for i in range(len(names))]
    assert (row["'=1+1"], row["round"], row["seconds"], row["train/loss"]) == ("-0.25", "1", "15.0", "0.5")
    assert second == ["2", "25.0", "0", "0.25", *[""] * len(names)]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["tensorboard", "mlflow"])
def test_repeated_and_interleaved_exports_hold_each_point_once(tmp_path, kind):
    make = {"tensorboard": foedus.TensorBoardTracker, "mlflow": foedus.MlflowTracker}[kind]
    first, second = make(tmp_path / "log"), make(tmp_path / "log")
    first.write(make_run(2, evaluated=1))
    first.write(make_run(2))  # the evaluation of a round that was already exported
    second.write(make_run(3))
    first.write(make_run(4))
    make(tmp_path / "log").write(make_run(4))
    found = read_mlflow(tmp_path / "log")[1] if kind == "mlflow" else read_tensorboard(tmp_path / "log" / "toy-3fa9")
    assert found == {
        "train/loss": [(1, 0.5), (2, 0.25), (3, 0.125), (4, 0.0625)],
        "eval/loss": [(1, -0.25), (2, -0.5), (3, -0.75), (4, -1)],
        "run/num_sites": [(n, 0) for n in (1, 2, 3, 4)],
    }


@pytest.mark.slow
def test_tensorboard_export_repairs_a_torn_file_and_separates_runs(tmp_path):
    tracker = foedus.TensorBoardTracker(tmp_path)
    tracker.write(make_run(2))
    (path,) = (tmp_path / "toy-3fa9").iterdir()
    path.write_bytes(path.read_bytes()[:-7])
    tracker.write(make_run(3))
    tracker.write(make_run(1, id="../77"))
    assert {len(points) for points in read_tensorboard(tmp_path / "toy-3fa9").values()} == {3}
    assert {len(points) for points in read_tensorboard(tmp_path / "toy-.._77").values()} == {1}


@pytest.mark.slow
def test_mlflow_takes_any_metric_name_and_follows_an_extension(tmp_path):
    tracker = foedus.MlflowTracker(tmp_path / "store")
    tracker.write(replace(make_run(1, state="finished", names=ODD_NAMES), privacy="ε = 8"))
    run, metrics = read_mlflow(tmp_path / "store")
    values = sorted(points[0][1] for key, points in metrics.items() if key.startswith("eval/"))
    assert values == [i - 0.25 for i in range(len(ODD_NAMES))]
    assert {"eval/loss", "eval/loss::main", "eval/dice:0 of 2", "eval/a b"} <= metrics.keys()
    assert (run.info.status, run.data.tags["foedus.privacy"]) == ("FINISHED", "ε = 8")
    assert (run.data.params["aggregator.name"], run.data.params["training.parameters.gamma"]) == ("mean", "2.0")

    tracker.write(make_run(2))
    run, _ = read_mlflow(tmp_path / "store")
    assert (run.info.status, run.data.tags["foedus.rounds"]) == ("RUNNING", "3")
    tracker.write(make_run(2, state="stopped"))
    assert read_mlflow(tmp_path / "store")[0].info.status == "KILLED"


def test_missing_library_names_its_extra(monkeypatch):
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None)
    with pytest.raises(ConfigError, match=r"foedus\[mlflow\]"):
        foedus.MlflowTracker("store")


class Broken:
    def write(self, run):
        raise OSError("no route to http://user:secret@127.0.0.1/api")


class Hanging:
    def __init__(self):
        self.release = threading.Event()

    def write(self, run):
        self.release.wait()


@pytest.mark.slow
def test_failing_and_hanging_trackers_affect_neither_the_wait_nor_other_trackers(client, tmp_path, monkeypatch):
    monkeypatch.setattr(following, "FLUSH_SECONDS", 2.0)
    warnings, hanging, path = [], Hanging(), tmp_path / "run.csv"
    trackers = [Broken(), hanging, foedus.CsvTracker(path)]
    run = client.wait(client.submit(PLAN, load_toy()), trackers=trackers, warn=warnings.append)
    hanging.release.set()
    assert run.state == "finished"
    assert [row[-1] for row in read_csv(path)] == ["auc", "1.0", "2.0", "3.0"]
    assert [("no route" in text, "incomplete" in text) for text in warnings] == [(1, 0), (0, 1), (0, 1)]

    path.unlink()
    with pytest.raises(ExportFailed, match="no route") as caught:
        client.export(run, Broken(), foedus.CsvTracker(path))
    assert len(read_csv(path)) == 4
    assert "secret" not in "".join([str(caught.value), *warnings])


@pytest.mark.slow
def test_tracker_is_written_while_the_run_continues(client):
    seen = threading.Event()

    class Recorder:
        def write(self, run):
            if run.rows() and not run.ended:
                seen.set()

    run = client.submit(PLAN | {"rounds": 100_000}, load_toy())
    assert any(seen.is_set() for _ in client.watch(run, trackers=[Recorder()]))
    assert client.stop(run).state == "stopped"


@pytest.mark.slow
async def test_command_line_exports_during_and_after_a_run(client, tmp_path):
    shell, options = Shell(tmp_path, client.home), ["--csv", "run.csv", "--tensorboard", "tb", "--mlflow", "store"]
    run = client.submit(PLAN, load_toy())
    out, _ = await shell.run("run", "watch", run.id, "--json", *options)
    assert [json.loads(line) for line in out.splitlines()][-1]["run"]["state"] == "finished"
    for _ in range(2):
        assert read_mlflow(tmp_path / "store")[1]["eval/auc"] == [(1, 1), (2, 2), (3, 3)]
        assert read_tensorboard(tmp_path / "tb" / f"toy-{run.id}")["eval/auc"] == [(1, 1), (2, 2), (3, 3)]
        assert len(read_csv(tmp_path / "run.csv")) == 4
        assert (await shell.json("run", "export", run.id, *options))["num_rounds"] == 3
    await shell.run("run", "export", run.id, code=2)


@pytest.mark.slow
async def test_command_line_survives_a_dead_and_a_silent_mlflow_server(client, tmp_path):
    shell, run = Shell(tmp_path, client.home), client.wait(client.submit(PLAN, load_toy()))
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        uri = f"http://user:secret@127.0.0.1:{server.getsockname()[1]}"
        error = await shell.refused(1, "ExportFailed", "run", "export", run.id, "--mlflow", uri)
        assert "secret" not in error["message"]
        server.listen()  # connections now succeed, and get no answer
        out, err = await shell.run("run", "watch", run.id, "--mlflow", uri)
    assert "run finished: " in out
    assert "is incomplete" in err
