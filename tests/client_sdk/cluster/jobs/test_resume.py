"""Checkpoint scheduling in distributed training, and the job identity that ties a checkpoint to its job."""

from typing import Any, cast

import pytest
from foedus.client_sdk.cluster.elastic.job_folder import ClusterJob
from foedus.client_sdk.cluster.jobs.resume import MAX_FAILED_SAVES, JobCheckpointer, hash_job
from foedus.client_sdk.cluster.state.checkpoint import CheckpointManager
from foedus.client_sdk.cluster.state.train_state import TrainState
from foedus.client_sdk.config.cluster import ClusterSettings, ParallelLayout
from foedus.client_sdk.training.checkpoint import Progress
from foedus.errors import StoreError
from foedus.plan import LocalTraining

JOB = ClusterJob(
    kind="train",
    task="heart",
    code_sha256="c",
    received_sha256="m",
    layout=ParallelLayout(dp=2),
    settings=ClusterSettings(micro_batch_size=2),
    training=LocalTraining(steps=3),
    seed=7,
    run="r",
    round=1,
    site="st-anna",
)


class Kept:
    """Stands for ``Checkpoints``: keeps what it is given."""

    def __init__(self, found: int) -> None:
        self.found, self.saved = found, []  # type: tuple[int, list[int]]
        self.failing = 0

    def restore(self, _state: TrainState) -> Progress | None:
        return Progress(num_steps=self.found) if self.found else None

    is_saving = False

    def wait(self) -> None:
        if self.failing:
            self.failing -= 1
            raise StoreError("no space is left")

    def discard(self) -> None:
        self.saved.clear()

    def save(self, _state: TrainState, progress: Progress) -> None:
        self.saved.append(progress.num_steps)


def resume(found: int = 0, every_seconds: float = 0.0) -> tuple[JobCheckpointer, Kept]:
    kept = Kept(found)
    return JobCheckpointer(cast("CheckpointManager", kept), TrainState(parts=(), optimizers=()), every_seconds), kept


def test_the_same_step_is_not_saved_twice() -> None:
    saving, kept = resume(found=4)
    assert saving.restore() == Progress(num_steps=4)
    for steps in (4, 5, 5, 6):
        saving.save(Progress(num_steps=steps))
    assert kept.saved == [5, 6]


@pytest.mark.parametrize(("every_seconds", "due"), [(0.0, True), (1e6, False)])
def test_a_save_is_due_after_so_many_seconds(every_seconds: float, due: bool) -> None:
    saving, _ = resume(every_seconds=every_seconds)
    assert saving.due() is due


def test_training_goes_on_after_a_save_that_failed(caplog: pytest.LogCaptureFixture) -> None:
    saving, kept = resume()
    for steps, failing in enumerate((0, MAX_FAILED_SAVES - 1, 0, 0, MAX_FAILED_SAVES - 1, 0), 1):
        kept.failing = kept.failing or failing
        saving.save(Progress(num_steps=steps))
    assert kept.saved == [1, 2, 3, 4, 5, 6]
    assert caplog.text.count("checkpoint_failed") == 2 * (MAX_FAILED_SAVES - 1)
    kept.failing = 1
    saving.discard()
    assert not kept.saved


def test_a_round_whose_saves_all_fail_ends() -> None:
    saving, kept = resume()
    kept.failing = MAX_FAILED_SAVES
    for steps in range(1, MAX_FAILED_SAVES):
        saving.save(Progress(num_steps=steps))
    with pytest.raises(StoreError, match="no space is left"):
        saving.save(Progress(num_steps=MAX_FAILED_SAVES))


def test_no_save_is_due_while_saving() -> None:
    resuming, kept = resume()
    kept.is_saving = True
    assert not resuming.due()


def test_without_a_place_nothing_is_saved() -> None:
    nothing = JobCheckpointer(None, TrainState(parts=(), optimizers=()), 0.0)
    assert nothing.restore() is None
    assert not nothing.due()
    nothing.save(Progress(num_steps=1))
    nothing.discard()


@pytest.mark.parametrize(
    "change",
    [
        {"seed": 8},
        {"round": 2},
        {"run": "q"},
        {"site": "st-bernard"},
        {"received_sha256": "n"},
        {"code_sha256": "d"},
        {"training": LocalTraining(steps=4)},
        {"settings": ClusterSettings(micro_batch_size=4)},
        {"settings": ClusterSettings(micro_batch_size=2, precision="bf16")},
    ],
)
def test_what_changes_the_numbers_makes_another_job(change: dict[str, Any]) -> None:
    assert hash_job(JOB.model_copy(update=change), 40) != hash_job(JOB, 40)


def test_more_data_make_another_job_other_ranks_do_not() -> None:
    assert hash_job(JOB, 41) != hash_job(JOB, 40)
    wider = JOB.model_copy(update={"layout": ParallelLayout(dp=4, tp=2)})
    assert hash_job(wider, 40) == hash_job(JOB, 40)
