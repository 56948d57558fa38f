"""The MONAI example, with the real library."""

import runpy
from dataclasses import replace

import pytest
import torch
from foedus.client_sdk.task import TrainingJob
from foedus.client_sdk.training.conversion import load_model
from foedus.plan import LocalTraining

pytestmark = pytest.mark.slow

EXAMPLE = "foedus.examples.porting.monai_segmentation"


def test_the_example_learns_and_reports_the_dice_and_loss_of_monai():
    from monai.metrics import compute_dice

    example = runpy.run_module(EXAMPLE, run_name="__main__")
    task, history = example["task"], example["history"]
    module = task.fresh().eval()
    load_model(module, history.model)
    with torch.no_grad():
        scans = [example["segment"](module, batch) for batch in task.test_data()]
        losses = [float(example["criterion"](*scan)) for scan in scans]
    logits, labels = (torch.cat(parts) for parts in zip(*scans, strict=True))
    metrics = history.rounds[-1].metrics
    assert metrics["dice"] == pytest.approx(
        float(compute_dice(logits.argmax(1, keepdim=True), labels).mean()), abs=1e-5
    )
    assert metrics["loss"] == pytest.approx(sum(losses) / len(losses), abs=1e-5)
    assert metrics["dice"] > 0.85
    assert not [notice for notice in history.notices if notice.level != "info"]


def test_the_loss_and_the_metrics_share_each_window_and_the_loss_is_optional():
    task, windows = runpy.run_module(EXAMPLE)["task"], []

    def build():
        module = task.model()
        forward = module.model.forward  # a hook would keep the metrics from reusing the forward pass
        module.model.forward = lambda inputs: windows.append(len(inputs)) or forward(inputs)
        return module

    model = task.initial(0)
    whole = replace(task, model=build).evaluate(model)
    assert sum(windows) == whole.num_examples * 2 * 3 * 2  # scans, and windows along each axis
    without = replace(task, evaluation_loss=None).evaluate(model)  # the U-Net cannot take an odd size
    assert without.metrics == {name: value for name, value in whole.metrics.items() if name != "loss"}


@pytest.mark.parametrize("num_workers", [0, 1])
def test_patches_differ_between_rounds_and_repeat_with_the_seed(num_workers):
    task = runpy.run_module(EXAMPLE)["task"]

    def list_patches(seed):
        patches = set()

        def loss(model, batch):
            patches.update(patch.numpy().tobytes() for patch in batch["image"])
            return task.loss(model, batch)

        job = TrainingJob(run="r", round=1, site="a", training=LocalTraining(epochs=1, batch_size=8), seed=seed)
        replace(task, loss=loss, num_workers=num_workers).train(task.initial(0), job)
        return patches

    first, second = list_patches(1), list_patches(2)
    assert len(first & second) < len(first) / 4
    assert list_patches(1) == first
