"""The images template, with the real torchvision and timm. ``make test-newest`` installs them."""

import re
import runpy
import shutil
from dataclasses import replace

import foedus
import numpy as np
import pytest
import torch
from foedus.client_sdk.dpsgd.mechanism import GaussianNoise
from foedus.client_sdk.task import TrainingJob
from foedus.examples.templates.cli import create_project
from foedus.plan import ExamplePrivacy, LocalTraining

torchvision = pytest.importorskip("torchvision")
timm = pytest.importorskip("timm")
Image = pytest.importorskip("PIL.Image")

PIXELS = 32


@pytest.fixture
def template(tmp_path):
    """Return the names in task.py, which gets small images and random weights, and write one site's data."""
    create_project(tmp_path, "images")
    path = tmp_path / "task.py"
    source = re.sub(r"(?m)^PIXELS = .*", f"PIXELS = {PIXELS}", path.read_text())
    path.write_text(source.replace("pretrained=True", "pretrained=False"))
    runpy.run_path(str(tmp_path / "make_data.py"))["write_site"](tmp_path / "site", 0, 16)
    return runpy.run_path(str(path))


@pytest.mark.parametrize(
    ("name", "mean", "num_heads"), [("vit_tiny_patch16_224", 0.5, 1), ("deit_tiny_distilled_patch16_224", 0.485, 2)]
)
def test_another_model_gets_its_own_normalisation_and_heads(tmp_path, name, mean, num_heads):
    create_project(tmp_path, "images")
    path = tmp_path / "task.py"
    source = re.sub(r"(?m)^MODEL = .*", f"MODEL = {name!r}", path.read_text())
    path.write_text(source.replace("pretrained=True", "pretrained=False"))
    names = runpy.run_path(str(path))
    assert names["TRANSFORM"].transforms[-1].mean[0] == mean
    trainable = [tuple(one.shape) for one in names["build_model"]().parameters() if one.requires_grad]
    assert trainable == [(3, 192), (3,)] * num_heads


def list_patients(subset):
    return {subset.dataset.patient_id[index] for index in subset.indices}


def test_patients_keep_their_set_when_another_withdraws(template, tmp_path):
    task = template["make_task"](tmp_path / "site")
    training, held_out = list_patients(task.train_data()), list_patients(task.test_data())
    assert held_out
    assert training.isdisjoint(held_out)
    assert len(task.find_people(task.train_data())) == len(training) < len(task.train_data())
    (folder,) = tmp_path.glob(f"site/*/{min(training)}")
    shutil.rmtree(folder)
    assert list_patients(task.train_data()) == training - {min(training)}
    assert list_patients(task.test_data()) == held_out


def test_a_missing_class_and_hidden_files_change_no_number(template, tmp_path):
    site = tmp_path / "site"
    shutil.rmtree(site / "elongated")
    expected = template["PatientImages"](site).samples
    (site / ".ipynb_checkpoints").mkdir()
    for name in ("._visit-1.png", "Thumbs.db"):
        (next(site.glob("round/*")) / name).write_text("no image")
    assert template["PatientImages"](site).samples == expected
    assert {target for _, target in expected} == {1, 2}


@pytest.mark.parametrize(("path", "error"), [("Round/p/1.png", "rename it"), ("round/1.png", "has no patient")])
def test_a_misplaced_image_is_refused(template, tmp_path, path, error):
    file = tmp_path / "site" / path
    file.parent.mkdir(parents=True, exist_ok=True)
    Image.new("L", (4, 4)).save(file)
    with pytest.raises(ValueError, match=error):
        template["PatientImages"](tmp_path / "site")


@pytest.mark.parametrize("suffix", ["png", "tiff"])
def test_16_bit_images_keep_their_contrast(template, tmp_path, suffix):
    Image.fromarray(np.array([[1000, 2000, 3000]], np.uint16)).save(tmp_path / f"scan.{suffix}")
    assert np.asarray(template["read_image"](tmp_path / f"scan.{suffix}"))[0, :, 0].tolist() == [0, 127, 255]


def test_a_plain_image_folder_without_one_class_is_renumbered(template, tmp_path):
    shutil.rmtree(tmp_path / "site" / "elongated")
    task = template["make_task"](tmp_path / "site")
    complete = template["PatientImages"](tmp_path / "site")
    plain = torchvision.datasets.ImageFolder(tmp_path / "site", template["TRANSFORM"])
    assert plain.targets != complete.targets
    model = task.initial(0)
    losses = [
        replace(task, person=None, train_data=lambda data=data: data, test_data=lambda data=data: data)
        .evaluate(model)
        .metrics["loss"]
        for data in (plain, complete)
    ]
    assert losses[0] == pytest.approx(losses[1])


def freeze(model, head):
    model.requires_grad_(False).get_submodule(head).requires_grad_(True)
    return model


# Each model, and the number of inputs of its head.
MODELS = {
    "timm-resnet": (lambda: freeze(timm.create_model("resnet10t", num_classes=3), "fc"), 512),
    "timm-vit": (lambda: freeze(timm.create_model("test_vit", img_size=PIXELS, num_classes=3), "head"), 64),
    "torchvision-resnet": (lambda: freeze(torchvision.models.resnet18(num_classes=3), "fc"), 512),
    "torchvision-mobilenet": (lambda: freeze(torchvision.models.mobilenet_v2(num_classes=3), "classifier"), 1280),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", MODELS)
def test_the_cache_keeps_the_input_of_the_head_and_changes_no_update(template, tmp_path, monkeypatch, name):
    def train(task):
        privacy = ExamplePrivacy(noise_multiplier=1.0, clip_norm=1.0)
        training = LocalTraining(steps=2, batch_size=len(list_patients(task.train_data())), learning_rate=0.5)
        job = TrainingJob(run="r", round=1, site="s", seed=3, training=training, privacy=privacy)
        return task.train_privately(initial, job).model.trainable_D - initial.trainable_D

    monkeypatch.setattr(GaussianNoise, "add", lambda _self, total, *_, **__: total)
    build, width = MODELS[name]
    task = replace(template["make_task"](tmp_path / "site"), model=build)
    initial = task.initial(0)
    update, expected = train(task), train(replace(task, encoder_cache_bytes=0))
    assert np.linalg.norm(update - expected) < 1e-3 * np.linalg.norm(expected)
    entries = [entry.output for entry in task._cached.encoder_outputs._entries.values()]
    shapes = [[tensor.shape for tensor in entry] for entry in entries if type(entry) is list]
    assert shapes == [[torch.Size([width])]] * len(task.train_data())


@pytest.mark.slow
def test_the_template_trains_with_its_plan(template, tmp_path):
    task = template["make_task"](tmp_path / "site")
    plan = tmp_path / "plan.toml"
    plan.write_text(f"rounds = 3\n{plan.read_text()}")
    history = foedus.simulate(dict.fromkeys("abcd", task), plan)
    assert len(history.rounds) == 3
    assert history.model.layout.labels == tuple(template["LABELS"])
