"""The probe job: benchmarking one model block at a time, micro-batch sizing within memory, and cancellation."""

from __future__ import annotations

from pathlib import Path

import pytest
from cluster_client import Round
from cluster_launching import launch
from cluster_probe_cases import NAMES, called_off, half_speedups, in_little_room, overheads
from foedus.client_sdk.cluster.jobs.probe_blocks import ModelProfile
from foedus.client_sdk.config import SiteConfig
from foedus.client_sdk.rounds.job import Interrupted
from foedus.client_sdk.rounds.loading import load_tasks
from foedus.client_sdk.task import TrainingJob
from foedus.core.configuration import load
from foedus.plan import LocalTraining


def test_one_block_is_on_the_device_and_micro_batches_grow_while_all_ranks_have_room() -> None:
    for found, together in launch(in_little_room, 2, 4, 16):
        assert isinstance(found, ModelProfile)
        assert found.size == 4, "rank 1 has no room for eight"
        assert set(together) == {*NAMES, ""}, "never two, nor the whole model"
        assert found.costs[0].kept_bytes == 4 * 3 * 4, "the inputs, for the weights' gradient"


def test_a_micro_batch_is_no_larger_than_the_batch_or_what_memory_holds() -> None:
    (whole, _), _ = launch(in_little_room, 2, 100, 5)
    assert isinstance(whole, ModelProfile)
    assert whole.size == 5
    kept = max(cost.kept_bytes for cost in whole.costs) / 5
    (less, _), _ = launch(in_little_room, 2, 100, 16, NAMES, 7 * kept)
    assert isinstance(less, ModelProfile)
    assert less.size == 4, "eight would not fit"


@pytest.mark.parametrize(("names", "what"), [(NAMES, "block '1' of the model"), (None, "the model")])
def test_a_block_that_does_not_fit_at_all_is_named(names: tuple[str, ...] | None, what: str) -> None:
    for found, _ in launch(in_little_room, 2, 1, 16, names):
        assert isinstance(found, str)
        assert found.startswith(f"{what} does not fit one device in training with 2 examples")


def test_ranks_stop_measuring_together() -> None:
    assert launch(called_off, 2) == [(True, 2), (True, 2)]


def test_a_model_that_refuses_halves_is_measured_all_the_same() -> None:
    here, there = launch(half_speedups, 2)
    assert here == there
    allowed, refused = here
    assert allowed > 0
    assert refused == 0


def test_the_optimizer_and_shared_layers_take_time() -> None:
    here, there = launch(overheads, 2)
    assert here == there
    (each_tensor, each_parameter), shared, alone = here
    assert each_tensor > each_parameter > 0
    assert shared > 0
    assert alone == 0


@pytest.mark.slow
def test_measuring_is_progress_and_can_be_called_off(tmp_path: Path) -> None:
    site = Round(tmp_path, {}, cluster={"grace_seconds": 1000.0, "processes_per_machine": 2})
    site.prepare()
    config = tmp_path / "site.toml"
    config.write_text(config.read_text().replace("layout = {}", 'layout = "auto"'))
    site.slow.touch()
    loaded = load(SiteConfig, config)
    task = load_tasks(loaded.tasks, tmp_path, loaded.cluster)["faulty"].task

    def report(steps: int) -> None:
        if steps:
            raise Interrupted

    job = TrainingJob(
        run="r", round=1, site="a", training=LocalTraining(steps=1, batch_size=8), seed=1, report=report
    )  # fmt: skip
    with pytest.raises(Interrupted):
        task.train(task.initial(1), job)
    assert len(site.pids()) == 2
    assert not site.alive()
    assert not list(tmp_path.rglob("probes/*"))
