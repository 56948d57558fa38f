"""Automatic choice of a parallel layout from probe results, and the benchmarking commands with real ranks."""

from __future__ import annotations

import json
import tomllib
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from cluster_launching import launch
from cluster_models import DIM, LAYERS
from cluster_watch_cases import what_is_divided
from foedus.client_sdk.cluster.jobs.auto_layout import estimate_layout, plan_layout
from foedus.client_sdk.cluster.jobs.probe_result import ProbedBlock, ProbedSite, read_probe, write_probe
from foedus.client_sdk.cluster.jobs.site_task import SiteTask
from foedus.client_sdk.cluster.jobs.timeline import merge_traces
from foedus.client_sdk.commands.cluster import format_layout
from foedus.client_sdk.commands.site import site
from foedus.client_sdk.config import TaskEntry
from foedus.client_sdk.config.cluster import ClusterSettings, ParallelLayout
from foedus.client_sdk.tasks.entry import code_sha256
from foedus.errors import ConfigError
from foedus.plan import LocalTraining

TRAINING = LocalTraining(steps=1, batch_size=16, optimizer="adam")
TASK = """
import torch
from torch import nn
from torch.utils.data import TensorDataset
from foedus.client_sdk.tasks.torch_task import TorchTask

inputs = torch.arange(64.0).reshape(16, 4)
task = TorchTask(
    name="small",
    model=lambda: nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 1)),
    loss=lambda model, batch: model(batch[0]).square().mean(),
    train_data=lambda: TensorDataset(inputs),
)
"""


def measured(**changes: Any) -> ProbedSite:
    """Four equal blocks of a thousand weights on four devices."""
    block = {
        "parameters": 1000, "trained": 1000, "example_seconds": 0.01, "call_seconds": 0.0, "kept_bytes": 1e3,
        "output_bytes": 1e2,
    }  # fmt: skip
    whole = {
        "blocks": tuple(ProbedBlock.model_validate({"name": f"layers.{n}", **block}) for n in range(4)),
        "item_bytes": 4,
        "num_devices": 4,
        "per_machine": 4,
        "memory_bytes": 1e9,
        "inside": (1e9, 1e-5),
        "between": None,
        "on_gpu": False,
        "cores": 4.0,
    }
    return ProbedSite.model_validate(whole | changes)


def test_a_measured_model_that_fits_is_replicated() -> None:
    chosen = plan_layout(measured(), ClusterSettings(), TRAINING).chosen
    assert (chosen.candidate.dp, chosen.candidate.tp, chosen.candidate.pp) == (4, 1, 1)
    assert chosen.compute == pytest.approx(16 / 4 * 4 * 0.01)


def test_weights_that_do_not_fit_are_sharded_or_cut() -> None:
    state = 4 * 1000 * 16
    settings = ClusterSettings(micro_batch_size=1)
    plan = plan_layout(measured(memory_bytes=0.8 * state), settings, TRAINING)
    assert plan.alone.memory_bytes > 0.8 * state
    chosen = plan.chosen.candidate
    assert chosen.shard or chosen.pp > 1


def test_slow_links_keep_one_process() -> None:
    plan = plan_layout(measured(inside=(1e3, 1.0)), ClusterSettings(), TRAINING)
    assert plan.chosen.candidate.num_ranks == 1


def test_processes_that_share_a_core_gain_nothing() -> None:
    plan = plan_layout(measured(cores=1.0), ClusterSettings(), TRAINING)
    assert plan.chosen.candidate.num_ranks == 1
    alone = estimate_layout(measured(cores=1.0), ParallelLayout(), ClusterSettings(), TRAINING)
    crowded = estimate_layout(measured(cores=1.0), ParallelLayout(dp=4), ClusterSettings(), TRAINING)
    assert crowded.compute == pytest.approx(alone.compute)
    assert estimate_layout(measured(), ParallelLayout(dp=4), ClusterSettings(), TRAINING).compute == pytest.approx(
        alone.compute / 4
    )


def test_what_the_settings_say_stays() -> None:
    settings = ClusterSettings(micro_batch_size=2, recompute=True, schedule="interleaved-1f1b")
    plan = plan_layout(measured(), settings, TRAINING)
    assert {(e.candidate.micro, e.candidate.recompute) for e in plan.considered} == {(2, True)}
    assert {e.candidate.virtual for e in plan.considered if e.candidate.pp > 1} == {2}


def test_a_model_that_is_no_sequence_has_no_pipeline() -> None:
    only = measured().blocks[0].model_copy(update={"name": ""})
    plan = plan_layout(measured(blocks=(only,)), ClusterSettings(), TRAINING)
    assert {e.candidate.pp for e in plan.considered} == {1}


def test_pipelines_may_be_ruled_out() -> None:
    plans = [plan_layout(measured(), ClusterSettings(), TRAINING, pipelines=allowed) for allowed in (True, False)]
    assert [max(e.candidate.pp for e in plan.considered) for plan in plans] == [4, 1]


@pytest.mark.slow
def test_a_transformer_is_divided_where_its_ranks_compute_the_same() -> None:
    degrees, parts = launch(what_is_divided, 2, "transformer")[0]
    assert degrees == (2,)
    attention, feed_forward = DIM * DIM * 4 + DIM, 8 * DIM * DIM + 5 * DIM
    layer = attention + feed_forward + 4 * DIM
    assert [part for part in parts if part[1] == 2] == [(pytest.approx((attention + feed_forward) / layer), 2)] * LAYERS


def test_what_was_measured_is_kept(tmp_path: Path) -> None:
    assert read_probe(tmp_path / "probe.json") is None
    write_probe(tmp_path, measured())
    assert read_probe(tmp_path / "probe.json") == measured()


@pytest.mark.slow
def test_the_commands_measure_choose_and_record(tmp_path: Path) -> None:
    home = _site_task(tmp_path).base_folder
    command = ["plan", "small", "--home", str(home), "--processes", "2", "--batch-size", "8", "--json"]
    planned = CliRunner().invoke(site, command, catch_exceptions=False)
    assert planned.exit_code == 0
    data = json.loads(planned.output)["data"]
    assert data["chosen"]["verdict"] == "chosen"
    assert data["accumulated"] == -(-8 // (data["chosen"]["micro_batch_size"] * data["chosen"]["dp"]))
    assert data["half_speedup"] > 0
    axes = {(row["dp"], row["tp"], row["pp"]) for row in [data["chosen"], *data["considered"]]}
    assert axes == {(1, 1, 1), (2, 1, 1), (1, 2, 1), (1, 1, 2)}
    assert not data["refused"]
    assert not list((home / "cluster" / "jobs").iterdir())
    # One measurement is kept, and does for the task's training.
    (kept,) = (home / "cluster" / "probes").iterdir()
    found = read_probe(kept)
    assert found is not None
    assert [block.name for block in found.blocks] == ["0", "1", "2"]
    assert [block.parameters for block in found.blocks] == [40, 0, 9]
    assert [block.output_bytes for block in found.blocks] == [32.0, 32.0, 4.0]
    assert found.blocks[0].kept_bytes == 16.0, "the inputs, for the weights' gradient"
    assert found.num_devices == 2

    out = tmp_path / "timeline"
    command = ["profile", "small", str(out), "--home", str(home), "--steps", "2", "--batch-size", "8"]
    recorded = CliRunner().invoke(site, command, catch_exceptions=False)
    assert recorded.exit_code == 0
    assert sorted(path.name for path in out.glob("[!.]*")) == [
        "all.trace.json",
        "rank-0.trace.json",
        "rank-1.trace.json",
    ]
    events = json.loads((out / "all.trace.json").read_text())["traceEvents"]
    for rank in (0, 1):
        steps = {e["name"] for e in events if e.get("pid") == rank and e["name"].startswith("ProfilerStep")}
        assert len(steps) == 2
        assert any(e.get("pid") == rank and e["name"].startswith("gloo:") for e in events)


@pytest.mark.slow
def test_plan_follows_the_precision_and_micro_batch_size_of_the_task(tmp_path: Path) -> None:
    home = _site_task(tmp_path).base_folder
    (home / "training.py").write_text(TASK.replace('"small",', '"small", precision="bf16", micro_batch_size=3,'))
    command = ["plan", "small", "--home", str(home), "--processes", "1", "--batch-size", "16", "--json"]
    data = json.loads(CliRunner().invoke(site, command, catch_exceptions=False).output)["data"]
    assert data["chosen"]["micro_batch_size"] <= 3
    assert data["half_speedup"] == 1  # the probe ran under autocast


def test_micro_batch_size_of_the_site_overrides_the_limit_of_the_task() -> None:
    def choose(settings: ClusterSettings, limit: int | None) -> int:
        plan = plan_layout(probed, settings, TRAINING, max_micro=limit)
        return max(estimate.candidate.micro for estimate in plan.considered)

    probed = measured(blocks=tuple(block.model_copy(update={"call_seconds": 0.01}) for block in measured().blocks))
    assert choose(ClusterSettings(), 1) == 1 < choose(ClusterSettings(), None)
    assert choose(ClusterSettings(micro_batch_size=8), 3) == 8


@pytest.mark.parametrize("layout", [ParallelLayout(), ParallelLayout(tp=2, pp=2), ParallelLayout(dp=4, shard=True)])
def test_printed_layout_parses_to_the_chosen_one(layout):
    printed = tomllib.loads(f"layout = {format_layout(layout.model_dump())}")
    assert ParallelLayout(**printed["layout"]) == layout


def test_plan_rejects_an_unknown_task(tmp_path: Path) -> None:
    home = _site_task(tmp_path).base_folder
    with pytest.raises(ConfigError, match="there is no task 'other'") as raised:
        CliRunner().invoke(site, ["plan", "other", "--home", str(home)], catch_exceptions=False)
    assert raised.value.hint == "available tasks: small"


def test_timelines_are_merged_on_one_clock(tmp_path: Path) -> None:
    for rank, base in enumerate((1_000_000, 3_000_000)):
        trace = {
            "baseTimeNanoseconds": base,
            "traceEvents": [{"name": "op", "ph": "X", "pid": 77, "tid": 1, "ts": 5.0, "dur": 1.0}],
        }
        (tmp_path / f"{rank}.json").write_text(json.dumps(trace))
    merge_traces([tmp_path / "0.json", tmp_path / "1.json"], tmp_path / "all.json")
    events = json.loads((tmp_path / "all.json").read_text())["traceEvents"]
    assert [(e["pid"], e["ts"]) for e in events if e["name"] == "op"] == [(0, 1005.0), (1, 3005.0)]


def _site_task(tmp_path: Path) -> SiteTask:
    home = tmp_path / "home"
    home.mkdir()
    (home / "training.py").write_text(TASK)
    (home / "site.toml").write_text(
        'name = "a"\nfederation = "f"\nserver = "localhost:1"\n'
        '[tasks.small]\nentry = "training.py:task"\nlayout = { dp = 2 }\n'
    )
    entry = TaskEntry(entry="training.py:task", layout=ParallelLayout(dp=2))
    return SiteTask(
        name="small",
        entry=entry,
        code_sha256=code_sha256(entry.entry, home),
        base_folder=home,
        folder=home / "cluster",
        settings=ClusterSettings(),
    )
