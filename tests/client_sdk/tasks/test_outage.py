"""A private evaluation while the held-out files are gone for two seconds."""

import foedus
import pytest
import torch
from foedus.client_sdk.tasks import outage
from foedus.client_sdk.tasks.torch_held_out import TaskEvaluation
from foedus.client_sdk.trainer.evaluation import evaluate_units

FEATURES = torch.randn(60, 4, generator=torch.Generator().manual_seed(0))


class Files(torch.utils.data.Dataset):
    """Each record is stored twice. Time passes only in ``sleep``."""

    def __init__(self, vanishes_at=None, seconds=2.0, corrupt=()):
        self.reads_left, self.seconds, self.corrupt, self.slept = vanishes_at, seconds, corrupt, 0.0

    def sleep(self, seconds):
        self.slept += seconds

    def __len__(self):
        return 2 * len(FEATURES)

    def __getitem__(self, index):
        if self.reads_left:
            self.reads_left -= 1
        elif self.reads_left == 0 and self.slept < self.seconds:
            raise FileNotFoundError(index)
        if index // 2 in self.corrupt:
            raise OSError("truncated file")
        return FEATURES[index // 2], int(FEATURES[index // 2].sum() > 0)


def make_task(monkeypatch, files, **changes):
    monkeypatch.setattr(outage, "time", files)
    return foedus.TorchTask(
        name="risk",
        model=lambda: torch.nn.Linear(4, 2),
        loss=lambda model, batch: torch.nn.functional.cross_entropy(model(batch[0]), batch[1]),
        metrics=foedus.PooledMetrics("multiclass", 2),
        train_data=Files,
        test_data=lambda: files,
        **changes,
    )


def evaluate(monkeypatch, files, **changes):
    task = make_task(monkeypatch, files, **changes)
    return [example.get("loss") for (example,) in evaluate_units(task, task.initial(0))]


@pytest.mark.parametrize("equal_rows", ["patients", "copies"])
@pytest.mark.parametrize("vanishes_at", [0, 1, 70, 115])
def test_an_outage_leaves_each_record_counted_once(monkeypatch, vanishes_at, equal_rows):
    wanted = evaluate(monkeypatch, Files(), equal_rows=equal_rows)
    assert len(wanted) == {"patients": 120, "copies": 60}[equal_rows]
    files = Files(vanishes_at)
    assert evaluate(monkeypatch, files, equal_rows=equal_rows) == pytest.approx(wanted, abs=1e-5)
    assert files.slept == 2


def test_the_comparison_with_a_constant_groups_copies_after_an_outage(monkeypatch):
    files = Files(0)
    task = make_task(monkeypatch, files, equal_rows="copies")
    losses = TaskEvaluation(task).read_losses(task.initial(0), slice(None), lambda: None)
    assert [len(one) for one in losses.outputs] == [2] * len(FEATURES)
    assert losses.weights_N.sum() == len(FEATURES)


def test_a_corrupt_record_causes_no_delay(monkeypatch):
    files = Files(corrupt=(0, 7))
    assert evaluate(monkeypatch, files).count(None) == 4
    assert files.slept == 0


def test_the_wait_is_bounded(monkeypatch):
    files = Files(0, seconds=3600)
    assert set(evaluate(monkeypatch, files)) == {None}
    assert files.slept == 10
