"""A scan that MONAI crops into a list of patches is one example, and a patient's scans are one privacy unit."""

from dataclasses import replace

import pytest
import torch
from foedus import PooledMetrics, TorchTask
from foedus.client_sdk.task import TrainingJob
from foedus.client_sdk.trainer.evaluation import evaluate_units
from foedus.errors import ConfigError
from foedus.plan import ExamplePrivacy, LocalTraining
from torch.nn.functional import cross_entropy

pytestmark = pytest.mark.middle

CLIP_NORM = 1e-2


def make_task(patients, key="patient_id", **options):
    """Return a task whose scans are nearly equal, so that the gradients of all patches add up."""
    from monai.data import DataLoader, Dataset
    from monai.transforms import RandCropByPosNegLabeld

    def load(start):
        label = torch.ones(1, 6, 6, 6)
        label[0, 0, 0, 0] = 0
        scans = [
            {"image": label + (start + number) / 1000, "label": label, key: f"{start}-{patient}"}
            for number, patient in enumerate(patients)
        ]
        crop = RandCropByPosNegLabeld(["image", "label"], "label", (4, 4, 4), num_samples=4)
        return DataLoader(Dataset(scans, crop), batch_size=2)

    def predict(model, batch):
        assert key not in batch or "person" not in options
        return model(batch["image"]), batch["label"][:, 0].long()

    return TorchTask(
        name="patches",
        model=lambda: torch.nn.Conv3d(1, 2, 1),
        loss=lambda model, batch: cross_entropy(*predict(model, batch)),
        train_data=lambda: load(0),
        test_data=lambda: load(20),
        metrics=PooledMetrics("segmentation", 2, predict=predict),
        **options,
    )


@pytest.mark.parametrize(("options", "num_units"), [({"person": "patient_id"}, 3), ({"key": "file"}, 6)])
def test_each_unit_is_clipped_and_evaluated_once(options, num_units):
    task = make_task("aaabbc", **options)
    start = task.initial(0)
    training = LocalTraining(steps=1, batch_size=num_units, learning_rate=num_units, optimizer="sgd")
    privacy = ExamplePrivacy(noise_multiplier=1e-9, clip_norm=CLIP_NORM)
    job = TrainingJob(run="r", round=1, site="s", seed=0, training=training, privacy=privacy)
    end = task.train_privately(start, job)
    clipped_sum = torch.tensor(end.model.trainable_D - start.trainable_D)
    assert clipped_sum.norm() == pytest.approx(num_units * CLIP_NORM, rel=1e-2)
    units = list(evaluate_units(task, start))
    assert (len(units), sum("dice" in one for unit in units for one in unit)) == (num_units, 6)


def test_patches_of_two_patients_are_no_example():
    task = replace(make_task(""), person="patient_id")
    with pytest.raises(ConfigError, match="no person ID"):
        task.find_people([[{"patient_id": 1}, {"patient_id": 2}]])
