"""Dice stays a mean over scans if ``predict`` squeezes a batch of one."""

import foedus
import pytest
import torch


@pytest.mark.parametrize("batch_size", [1, 2])
def test_the_slices_of_a_squeezed_scan_do_not_count_as_scans(batch_size):
    label, logits = torch.zeros(1, 3, 4, 4), -torch.ones(1, 3, 4, 4)
    label[0, 0], label[0, 1, 0, 0], logits[0, 0] = 1, 1, 1  # one slice is right, and a voxel of another is missed
    task = foedus.TorchTask(
        name="scans",
        model=lambda: torch.nn.Linear(1, 1),
        loss=lambda model, _batch: model.weight.sum(),
        train_data=list,
        test_data=lambda: [(logits, label)] * 2,
        evaluation_batch_size=batch_size,
        metrics=foedus.PooledMetrics("segmentation", 2, predict=lambda _, batch: [one.squeeze() for one in batch]),
    )
    assert task.evaluate(task.initial(0)).metrics["dice"] == pytest.approx(2 * 16 / (16 + 17))
