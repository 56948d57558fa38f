"""Tensor subclasses and records with metadata have their own gradients, and share passes unless the task uses them."""

from functools import partial
from pathlib import Path

import foedus
import pytest
import torch
from foedus.client_sdk.dpsgd.loading.sampling import GRAPH, LOOP
from foedus.client_sdk.dpsgd.paths.clipper import GhostClipper, GraphClipper
from foedus.client_sdk.dpsgd.runner import Runner
from foedus.client_sdk.dpsgd.step import DpSgd
from foedus.client_sdk.task import DpSgdParameters, TrainingJob
from foedus.client_sdk.tasks.duration import estimate_seconds
from foedus.client_sdk.training.algorithm.runner import dp_sgd_parameters
from foedus.client_sdk.training.loading import CPU, Batches
from foedus.errors import CannotLearn
from foedus.plan import ExamplePrivacy, LocalTraining
from observed_passes import observe_passes
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, default_collate

COUNT, CLIP_NORM = 12, 0.5
PRIVACY = ExamplePrivacy(noise_multiplier=1.0, clip_norm=CLIP_NORM, tune="none")
JOB = TrainingJob(
    run="r", round=1, site="s", training=LocalTraining(batch_size=COUNT, steps=1), seed=0, privacy=PRIVACY
)


class Scan(torch.Tensor):
    """Passes its spacing on to every result."""

    @classmethod
    def __torch_function__(cls, func, types, args=(), kwargs=None):
        result = super().__torch_function__(func, types, args, kwargs)
        if isinstance(result, Scan):
            sources = (one for arg in args for one in (arg if isinstance(arg, list | tuple) else [arg]))
            vars(result).update(next((vars(one) for one in sources if isinstance(one, Scan)), {}))
        return result


class Mask(torch.Tensor):
    """Gives plain results, as torchvision's classes do."""

    __torch_function__ = nn.Parameter.__torch_function__


def make_records():
    records, generator = [], torch.Generator().manual_seed(0)
    for number in range(COUNT):
        values = torch.randn(1, 4, 4, generator=generator)
        image = values.as_subclass(Scan)
        image.spacing = 1.0 + number % 3
        facts = {"id": 1000 + number, "age": 40.5 + number // 2, "file": Path(f"{number}.nii"), "note": None}
        records.append({"image": image, "label": (values[0] > 0).long().as_subclass(Mask), "facts": facts})
    return records


def collate(records):
    images, labels = ([record[key] for record in records] for key in ("image", "label"))
    facts = [record["facts"] for record in records]
    return {"image": torch.stack(images), "label": torch.stack(labels).as_subclass(Mask), "facts": facts}


def build():
    torch.manual_seed(0)
    return nn.Conv2d(1, 2, 1)


def weigh(read, model, batch):
    logits = model(batch["image"])
    return functional.cross_entropy(logits * read(batch, logits), batch["label"])


def compare_with_autograd(loss, records, collate, build=build, clipper=GraphClipper, runner=Runner):
    """Check a step's clipped sum, and return the paths of its passes."""
    model, expected = build(), 0
    for record in records:
        gradient = torch.cat(
            [one.flatten() for one in torch.autograd.grad(loss(model, collate([record])), model.parameters())]
        )
        gradient = gradient.as_subclass(torch.Tensor)
        expected += gradient * min(1, CLIP_NORM / gradient.norm())
    terms = DpSgdParameters(PRIVACY, len(records), len(records), 1, 1.0)
    step = DpSgd(model, Batches(records, 1, collate, CPU), loss, None, terms, clipper(model), runner=runner(model))
    with observe_passes() as passes:
        sums = step.sum_first_step()
    torch.testing.assert_close(torch.cat([one.flatten() for one in sums.values()]), expected, atol=1e-4, rtol=1e-4)
    return passes.paths


def read_in_rare_case(batch, _logits):
    return batch["image"].spacing if batch["image"].min() < -2 else 1.0


READS = {
    "nothing": (lambda _batch, _logits: 1.0, {GRAPH}),
    "attribute": (lambda batch, _logits: batch["image"].spacing, {LOOP}),
    "attribute with a default": (lambda batch, _logits: getattr(batch["image"], "spacing", 1.0), {LOOP}),
    "attribute of a result": (lambda _batch, logits: getattr(logits, "spacing", 1.0), {LOOP}),
    "class": (lambda batch, _logits: 2.0 if isinstance(batch["label"], Mask) else 1.0, {LOOP}),
    "number": (lambda batch, _logits: batch["facts"][0]["age"] / 40, {LOOP}),
    "file name": (lambda batch, _logits: len(batch["facts"][0]["file"].name) / 5, {LOOP}),
    "attribute of some records": (read_in_rare_case, {GRAPH, LOOP}),
}


@pytest.mark.parametrize(("read", "paths"), READS.values(), ids=READS)
def test_each_example_has_the_gradient_of_its_own_metadata(read, paths):
    assert compare_with_autograd(partial(weigh, read), make_records(), collate) == paths


def test_a_replica_tries_metadata_without_the_others():
    class Replica(Runner):
        def sum(self, _values):
            pytest.fail("the other replicas may have no example of this shape, and would not take part")

    loss = partial(weigh, READS["nothing"][0])
    assert compare_with_autograd(loss, make_records(), collate, runner=Replica) == {GRAPH}


def test_the_clipper_of_a_sharded_model_accepts_subclasses():
    loss = partial(weigh, READS["attribute"][0])
    assert compare_with_autograd(loss, make_records(), collate, clipper=GhostClipper) == {LOOP}


def test_an_empty_mean_of_a_subclass_keeps_the_other_terms():
    def loss(model, batch, guard=0.0):
        logits, mask = model(batch["image"]), batch["image"] > 100
        return weigh(READS["attribute"][0], model, batch) + (logits * mask).sum() / (mask.sum() + guard)

    def sum_gradients(loss):
        terms, model = DpSgdParameters(PRIVACY, COUNT, COUNT, 1, 1.0), build()
        return DpSgd(
            model, Batches(make_records(), 1, collate, CPU), loss, None, terms, GraphClipper(model)
        ).sum_first_step()

    torch.testing.assert_close(sum_gradients(loss), sum_gradients(partial(loss, guard=1.0)))


def make_task(loss):
    data = DataLoader(make_records(), collate_fn=collate)
    return foedus.TorchTask(name="scans", model=build, loss=loss, train_data=lambda: data)


@pytest.mark.parametrize("read", ["nothing", "attribute", "number", "file name"])
def test_the_rehearsal_accepts_a_task_that_needs_real_metadata(read):
    assert dp_sgd_parameters(make_task(partial(weigh, READS[read][0])), JOB).num_examples == COUNT


def test_metadata_does_not_hide_a_loss_that_always_raises():
    with pytest.raises(CannotLearn, match="raises KeyError on any single example"):
        dp_sgd_parameters(make_task(lambda model, batch: model(batch["images"]).mean()), JOB)


def test_records_with_texts_paths_and_none_need_no_collate_function():
    def loss(model, batch):
        return functional.cross_entropy(model(batch["image"]), batch["label"])

    records = [record | {"name": f"scan {number}"} for number, record in enumerate(make_records())]
    task = foedus.TorchTask(name="scans", model=build, loss=loss, train_data=lambda: records)
    assert compare_with_autograd(loss, records, task.batches(records, 1, CPU).collate) == {GRAPH}
    assert estimate_seconds(task, JOB) > 0


@pytest.mark.middle
@pytest.mark.parametrize("collate_name", ["monai", "torch"])
@pytest.mark.parametrize("reads_spacing", [False, True])
def test_monai(collate_name, reads_spacing):
    monai = pytest.importorskip("monai")
    criterion, records = monai.losses.DiceCELoss(to_onehot_y=True, softmax=True), []
    for number, values in enumerate(torch.randn(COUNT, 1, 4, 4, 4)):
        affine = torch.diag(torch.tensor([1.0 + number, 1, 1, 1]))
        tensors = {"image": values, "label": (values > 0).float()}
        records.append(
            {key: monai.data.MetaTensor(one, affine, {"file": f"{number}.nii"}) for key, one in tensors.items()}
        )

    def loss(model, batch):
        logits = model(batch["image"])
        scale = float(logits.affine.flatten()[0]) if reads_spacing else 1.0
        return criterion(logits * scale, batch["label"])

    collate = monai.data.list_data_collate if collate_name == "monai" else default_collate
    paths = compare_with_autograd(loss, records, collate, partial(nn.Conv3d, 1, 2, 1))
    assert paths == {LOOP if reads_spacing else GRAPH}
