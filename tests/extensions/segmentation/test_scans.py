"""A site's folder of scans is checked before a study, and predicted masks lie on each scan's own grid."""

import csv
import dataclasses
import json
import re
import runpy
import shutil
import sys
from functools import partial
from pathlib import Path

import foedus
import nibabel
import numpy as np
import pytest
import torch
from click.testing import CliRunner
from foedus.cli import root
from foedus.client_sdk.config.data_rules import InvalidRecords
from foedus.client_sdk.trainer.failures import redact_error
from foedus.errors import ConfigError, FoedusError
from foedus.extensions.segmentation.masks import score_mask
from foedus.models.modelfile import write_model
from monai import losses, metrics
from monai.inferers import sliding_window_inference
from monai.networks import nets
from nibabel.affines import apply_affine, from_matvec
from nibabel.eulerangles import euler2mat

pytestmark = [pytest.mark.middle, pytest.mark.filterwarnings("ignore::FutureWarning:monai")]

# The model returns the whole number that is closest to a voxel's value.
TASK = """
import foedus, torch
from monai.losses import DiceCELoss

def build_model():
    model = torch.nn.Conv3d(1, 3, 1)
    model.weight.data, model.bias.data = torch.arange(3.0).view(3, 1, 1, 1, 1), torch.tensor([0, -0.5, -2])
    return model

def make_task(data=None, **changes):
    arguments = dict(
        model=build_model, criterion=DiceCELoss(to_onehot_y=True, softmax=True), labels=["background", "rim", "core"],
        channels=["MRI"], spacing=(1.5, 1.5, 1.5), patch_size=(8, 8, 8), normalize=lambda image: image,
    )
    return foedus.segmentation_task("scans", data, **arguments | changes)
"""
SHAPE = (22, 19, 16)
MATRICES = {
    "plain": np.eye(3),
    "flipped": np.diag([-1.0, -1.0, 1.0]),
    "anisotropic": np.diag([0.8, 1.1, 2.5]),
    "sagittal": np.array([[0, 0, -2.0], [1.0, 0, 0], [0, -1.2, 0]]),
    "oblique": euler2mat(0.5, -0.3, 0.2) @ np.diag([-0.9, 1.2, 1.7]),
    "sheared": np.array([[1.0, 0, 0], [0, 1.0, 0.5], [0, 0, 1.5]]),
}


def draw(matrix=MATRICES["plain"]):
    """Return an image that is linear in space, its affine, and its label. Interpolation keeps such an image exactly."""
    affine = from_matvec(matrix, [40, -70, 15] - matrix @ SHAPE / 2)
    positions = apply_affine(affine, np.moveaxis(np.indices(SHAPE), 0, -1))
    image = 1 + (positions - [40, -70, 15]) @ [0.11, -0.07, 0.05]
    return image.astype(np.float32), affine, np.clip(image.round(), 0, 2).astype(np.uint8)


def save(path, values, affine):
    path.parent.mkdir(parents=True, exist_ok=True)
    nibabel.save(nibabel.Nifti1Image(values, affine), path)


@pytest.fixture
def make_task(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "scans_task.py").write_text(TASK)
    make = runpy.run_path("scans_task.py")["make_task"]
    write_model(tmp_path / "model.safetensors", make().initial(0))
    return make


@pytest.fixture
def site(tmp_path):
    image, affine, label = draw()
    for number in range(8):
        save(tmp_path / f"site/imagesTr/scan_{number}.nii.gz", image, affine)
        save(tmp_path / f"site/labelsTr/scan_{number}.nii.gz", label, affine)
    return tmp_path / "site"


def list_names(loader):
    return sorted(loader.dataset.patient_id)


def predict(*arguments):
    return CliRunner().invoke(root, ["site", "predict", *map(str, arguments), "--task", "scans_task.py:make_task"])


def test_every_faulty_file_is_named_before_a_run_and_never_to_a_server(make_task, site):
    image, affine, label = draw()
    (site / "labelsTr/scan_0.nii.gz").unlink()
    save(site / "labelsTr/scan_1.nii.gz", label[1:], affine)
    save(site / "labelsTr/scan_2.nii.gz", label, affine @ from_matvec(np.diag([-1, 1, 1]), [SHAPE[0] - 1, 0, 0]))
    save(site / "labelsTr/scan_3.nii.gz", np.where(label == 2, 255, label).astype(np.uint8), affine)
    save(site / "labelsTr/scan_4.nii.gz", label / np.float32(2), affine)
    save(site / "imagesTr/scan_5.nii.gz", np.where(label, image, np.nan), affine)
    (file := site / "imagesTr/scan_6.nii.gz").write_bytes(file.read_bytes()[:-100])
    save(site / "labelsTr/scan_9.nii.gz", label, affine)
    with pytest.raises(ConfigError) as caught:
        foedus.simulate({name: make_task(site) for name in ("north", "south")})
    lines = str(caught.value).replace(f"{site}/", "").splitlines()[1:]
    assert [line.partition(":")[0].partition(" (")[0] for line in lines] == [
        "imagesTr/scan_0.nii.gz has no label in labelsTr",
        "imagesTr/scan_5.nii.gz has voxels that are NaN or infinite",
        "imagesTr/scan_6.nii.gz cannot be read",
        "labelsTr/scan_1.nii.gz has the shape",
        "labelsTr/scan_2.nii.gz has another affine than its scan, by up to 23 voxels",
        "labelsTr/scan_3.nii.gz has the values 255, expected 0 to 2",
        "labelsTr/scan_4.nii.gz has the values 0.5, expected 0 to 2",
        "labelsTr/scan_9.nii.gz has no scan in imagesTr",
    ]
    with pytest.raises(InvalidRecords) as caught:
        make_task(site).train_data()
    assert not isinstance(caught.value, FoedusError)  # whose text a site would send
    assert "scan_" not in str(redact_error(caught.value))


def test_the_forms_of_real_archives_give_the_same_examples(make_task, site):
    task, (image, affine, label) = make_task(site), draw()
    names, expected = list_names(task.test_data()), task.test_data().dataset[0]
    shutil.rmtree(site)
    for number in range(8):
        save(site / f"imagesTr/scan_{number}.nii", image[..., None], affine)
        file = nibabel.Nifti2Image(label.astype(float), from_matvec(np.eye(3), [1e-3, 0, 0]) @ affine, dtype=np.int16)
        (site / "labelsTr").mkdir(exist_ok=True)
        nibabel.save(file, site / f"labelsTr/scan_{number}.nii.gz")  # with a slope and an intercept
    for name in ("imagesTr/._scan_0.nii", "labelsTr/._scan_0.nii.gz", "imagesTr/scan_0.json"):
        (site / name).write_text("no scan")
    pairs = [{"image": f"./imagesTr/scan_{one}.nii.gz", "label": f"./labelsTr/scan_{one}.nii.gz"} for one in range(20)]
    description = {"labels": {"0": "bg", "1": "Rim", "2": "Core"}, "modality": {"0": "MRI"}, "training": pairs}
    (site / "dataset.json").write_text(json.dumps(description), encoding="utf-8-sig")
    assert list_names(task.test_data()) == names
    assert task.test_data().dataset.data[0]["image"].endswith(".nii")
    torch.testing.assert_close(task.test_data().dataset[0], expected)


@pytest.mark.parametrize(
    ("description", "error"),
    [
        ({"labels": {"0": "background", "1": "core", "2": "rim"}}, "but the task has"),
        ({"labels": {"0": "background", "1": "rim"}}, "but the task has"),
        ({"modality": {"0": "CT"}}, "but the task has"),
        ({"labels": {"background": 0, "core": 1, "rim": 2}}, "but the task has"),
        ({"channel_names": {"0": "CT"}}, "but the task has"),
        ({"labels": {"background": 0, "rim": [1, 2], "core": 2}}, "has regions"),
        ({"labels": {"background": 0, "rim": 1, "ignore": 2}}, '"ignore" label'),
        ({"labels": ["background", "rim", "core"]}, "neither the Decathlon's format"),
        ({"training": [{"image": "scan_0.nii.gz", "label": "scan_0.nii.gz"}]}, 'scan_1.nii.gz is not under "training"'),
    ],
)
def test_a_description_that_differs_from_the_task_is_refused(make_task, site, description, error):
    (site / "dataset.json").write_text(json.dumps(description))
    with pytest.raises(InvalidRecords, match=error):
        make_task(site).train_data()


def test_channels_keep_their_order_and_small_scans_are_padded(make_task, site):
    image, affine, _ = draw()
    task = make_task(site, channels=["T2", "ADC"], patch_size=(32, 8, 8), patches_per_scan=3)
    with pytest.raises(InvalidRecords, match="has 1 channels"):
        task.train_data()
    for path in site.glob("imagesTr/*"):
        save(path, np.stack([image, 2 * image], -1), affine)
    batch = next(iter(task.train_data()))
    assert batch["image"].shape == (6, 2, 32, 8, 8)
    torch.testing.assert_close(batch["image"][:, 1], 2 * batch["image"][:, 0])
    assert (batch["image"][:, :1].round().clip(0, 2) == batch["label"]).float().mean() > 0.93


@pytest.mark.parametrize("kind", ["imagesTr", "labelsTr"])
def test_a_file_that_does_not_tell_left_from_right_is_refused(make_task, site, kind):
    path = site / kind / "scan_3.nii.gz"
    file = nibabel.load(path)
    values, affine = file.get_fdata(), file.affine
    file = nibabel.Nifti1Image(values, affine)
    file.set_qform(affine @ np.diag([-1, 1, 1, 1]), "scanner", update_affine=False)
    for faulty, error in ((nibabel.Nifti1Image(values, None), "states no orientation"), (file, "mirror each other")):
        nibabel.save(faulty, path)
        with pytest.raises(InvalidRecords, match=f"{kind}/scan_3.nii.gz .*{error}.*set_sform"):
            make_task(site).train_data()
        assert error in str(predict(path).exception)
    file.set_qform(np.diag([-1, -1, 1, 1]) @ affine, "scanner", update_affine=False)  # as after a registration
    nibabel.save(file, path)
    assert make_task(site).train_data()


@pytest.mark.parametrize(("dtype", "highest"), [(np.uint8, 2), (np.int8, 7), (np.uint8, 117), (np.int16, 117)])
def test_labels_that_nibabel_saved_again_keep_their_classes(make_task, site, dtype, highest):
    _, affine, _ = draw()
    label = np.random.default_rng(0).integers(highest + 1, size=SHAPE).astype(dtype)
    for path in site.glob("labelsTr/*"):
        save(path, label, affine)
        file = nibabel.load(path)
        nibabel.save(nibabel.Nifti1Image(file.get_fdata(), file.affine, file.header), path)
    assert not np.array_equal(nibabel.load(path).get_fdata(), label)
    task = make_task(site, labels=list(map(str, range(highest + 1))), spacing=(1, 1, 1))
    assert np.array_equal(task.pipeline.open(site, held_out=True)[0]["label"][0], label)


def test_labels_that_were_interpolated_are_refused_although_they_have_a_slope(make_task, site):
    image, affine, _ = draw()
    nibabel.save(nibabel.Nifti1Image(image.clip(0, 2), affine, dtype=np.uint8), site / "labelsTr/scan_0.nii.gz")
    with pytest.raises(InvalidRecords, match="nearest neighbour"):
        make_task(site).train_data()


def write_task(old, new):
    """Change the task that ``predict`` uses, and return its function."""
    Path("scans_task.py").write_text(TASK.replace(old, new))
    sys.modules.pop("scans_task", None)
    make = runpy.run_path("scans_task.py")["make_task"]
    Path("model.safetensors").unlink()
    write_model(Path("model.safetensors"), make().initial(0))
    return make


@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.parametrize("channels", [["T2"], ["T2", "ADC"]])
def test_the_layout_of_nnunet_gives_the_same_examples_and_masks(make_task, tmp_path, channels, version):
    mix = "lambda image: 2 * image[:1] - image[-1:].abs()"  # so the network has other channels than the files
    make = write_task("**arguments | changes", f"**arguments | dict(channels={channels}, normalize={mix})")
    image, affine, label = draw(MATRICES["oblique"])
    names = [f"case_{number:04}" for number in range(8)]  # which look like channels
    for number, name in enumerate(names):
        parts = [image + number / 100, -image][: len(channels)]
        save(tmp_path / f"whole/imagesTr/{name}.nii.gz", np.stack(parts, -1), affine)
        for channel, part in enumerate(parts):
            save(tmp_path / f"split/imagesTr/{name}_{channel:04}.nii.gz", part, affine)
        for folder in ("whole", "split"):
            save(tmp_path / f"{folder}/labelsTr/{name}.nii.gz", label, affine)
    description = {"channel_names": dict(enumerate(channels)), "labels": {"background": 0, "core": 2, "rim": 1}}
    if version == 1:
        pairs = [{"image": f"./imagesTr/{name}.nii.gz", "label": f"./labelsTr/{name}.nii.gz"} for name in names]
        description = {
            "modality": dict(enumerate(channels)),
            "labels": {0: "bg", 1: "rim", 2: "core"},
            "training": pairs,
        }
    (tmp_path / "split/dataset.json").write_text(json.dumps(description))
    whole, split = make(tmp_path / "whole"), make(tmp_path / "split")
    torch.testing.assert_close(list(split.test_data()), list(whole.test_data()))
    assert list_names(split.train_data()) == list_names(whole.train_data())
    written = []
    for number, source in enumerate(("whole", "split", "whole/imagesTr", "split/imagesTr")):
        assert predict(source, "--out", f"out{number}").exit_code == 0
        written.append({path.name: path.read_bytes() for path in tmp_path.glob(f"out{number}/*.nii.gz")})
    assert sorted(written[0]) == [f"{name}.nii.gz" for name in names]
    assert all(one == written[0] for one in written)


def test_faulty_channels_are_named(make_task, site):
    image, affine, _ = draw()
    for number in range(8):
        (site / f"imagesTr/scan_{number}.nii.gz").rename(site / f"imagesTr/scan_{number}_0000.nii.gz")
        save(site / f"imagesTr/scan_{number}_0001.nii.gz", image, affine)
    (site / "imagesTr/scan_0_0001.nii.gz").rename(site / "imagesTr/scan_0_0002.nii.gz")
    save(site / "imagesTr/scan_1_0002.nii.gz", image, affine)
    save(site / "imagesTr/scan_2_0001.nii.gz", image, affine @ from_matvec(np.eye(3), [2, 0, 0]))
    (site / "labelsTr/scan_3.nii.gz").unlink()
    with pytest.raises(InvalidRecords) as caught:
        make_task(site, channels=["T2", "ADC"]).train_data()
    lines = str(caught.value).replace(f"{site}/imagesTr/", "").splitlines()[1:]
    assert [re.split("[:,(]", line)[0].strip() for line in lines] == [
        "scan_0_0001.nii.gz cannot be read",
        "scan_1_0000.nii.gz has 3 channels",
        "scan_2_0001.nii.gz has another affine than its scan",
        "scan_3_0000.nii.gz has no label in labelsTr",
    ]


def test_a_single_logit_gives_the_masks_that_the_metrics_have_scored(make_task, site, tmp_path):
    make = write_task(
        "**arguments | changes",
        "**arguments | dict(model=lambda: torch.nn.Conv3d(1, 1, 1), criterion=DiceCELoss(sigmoid=True), "
        "labels=['background', 'rim'], spacing=(1, 1, 1))",
    )
    image, affine, label = draw()
    for path in site.glob("labelsTr/*"):
        save(path, np.minimum(label, 1), affine)
    task = make(site)
    module = task.fresh()
    module.weight.data.fill_(1), module.bias.data.fill_(-1.234)
    model = dataclasses.replace(task, model=lambda: module).initial(0)
    write_model(tmp_path / "one.safetensors", model)
    assert predict(site, "--model", "one.safetensors").exit_code == 0
    assert np.array_equal(nibabel.load("predictions/scan_0.nii.gz").get_fdata(), image > 1.234)
    wanted = metrics.compute_dice(*(torch.tensor(one)[None, None] for one in (image > 1.234, label > 0)))
    assert task.evaluate(model).metrics["dice"] == pytest.approx(wanted.item())


def test_a_network_that_does_not_give_one_mask_is_refused(make_task, site):
    with pytest.raises(ConfigError, match="1 output channels"):
        make_task(site, model=lambda: torch.nn.Conv3d(1, 1, 1)).test_data()
    build = partial(nets.BasicUNetPlusPlus, 3, 1, 3, (2,) * 6, deep_supervision=True)
    with pytest.raises(ConfigError, match="several outputs in evaluation mode"):
        make_task(site, model=build, patch_size=(32, 16, 16)).test_data()
    write_task("normalize=lambda image: image", "normalize=torch.log")
    assert "returns NaN" in str(predict(site).exception)


DICE = losses.DiceCELoss(to_onehot_y=True, softmax=True)
DYNUNET = partial(nets.DynUNet, 3, 1, 3, [3, 3, 3], [1, 2, 2], [2, 2], filters=[4, 4, 4], deep_supervision=True)
SEGRESNET = partial(nets.SegResNetDS, 3, 4, 1, 3, norm="instance", blocks_down=(1, 1, 1), dsdepth=2)


class WithReconstruction(torch.nn.Conv3d):
    def forward(self, images):
        return (super().forward(images), images) if self.training else super().forward(images)


@pytest.mark.parametrize(
    ("build", "criterion", "factor"),
    [
        (DYNUNET, lambda heads, labels: DICE(heads[:, 0], labels) + DICE(heads[:, 1], labels) / 2, 1.5),
        (SEGRESNET, losses.DeepSupervisionLoss(DICE), 1.5),
        (SEGRESNET, lambda heads, y: DICE(heads[0], y) + DICE(heads[1], y[..., ::2, ::2, ::2]) / 2, 1.5),
        (partial(WithReconstruction, 1, 3, 1), lambda one, y: DICE(one[0] if type(one) is tuple else one, y), 1),
    ],
    ids=["stacked", "list", "pyramid", "no-heads"],
)
def test_deep_supervision_has_a_held_out_loss(make_task, site, build, criterion, factor):
    task = make_task(site, model=build, criterion=criterion)
    module, batch = task.load_module(model := task.initial(0)), next(iter(task.test_data()))
    assert batch["image"].shape[2:] == (15, 13, 11)
    with torch.no_grad():
        assert task.loss(module.train(), next(iter(task.train_data()))).isfinite()
        logits = sliding_window_inference(batch["image"], (8, 8, 8), 1, module.eval(), mode="gaussian")
    tolerance = 0.05 if build is SEGRESNET else 1e-5  # its second head is coarser
    assert task.evaluate(model).metrics["loss"] == pytest.approx(
        factor * DICE(logits, batch["label"]).item(), rel=tolerance
    )


def test_patients_keep_their_set_and_a_withdrawn_scan_leaves_the_cache(make_task, site):
    task = make_task(site, patient=lambda scan: f"scan_{int(scan[-1]) // 2}")
    training, held_out = list_names(task.train_data()), list_names(task.test_data())
    assert (len(training), held_out) == (6, ["scan_2", "scan_2"])
    assert task.train_data().dataset is task.train_data().dataset
    for path in site.glob("*/scan_0.nii.gz"):
        path.unlink()
    assert (list_names(task.train_data()), list_names(task.test_data())) == (training[1:], held_out)


@pytest.mark.parametrize("kind", [*MATRICES, "metres"])
def test_a_mask_has_the_geometry_of_its_scan(make_task, tmp_path, kind):
    image, affine, label = draw(MATRICES.get(kind, MATRICES["oblique"]))
    file = nibabel.Nifti1Image(image, np.diag([1e-3, 1e-3, 1e-3, 1]) @ affine if kind == "metres" else affine)
    file.header.set_xyzt_units("meter" if kind == "metres" else "mm")
    file.header["descrip"] = b"a patient's name"
    if kind == "sagittal":
        file.set_qform(affine, "scanner")
        file.set_sform(None, "unknown")
    nibabel.save(file, "scan.nii")
    result = predict("scan.nii")
    assert result.exit_code == 0, result.output
    scan, mask = nibabel.load("scan.nii"), nibabel.load("predictions/scan.nii.gz")
    assert np.array_equal(mask.affine, scan.affine)
    assert all(mask.header[key] == scan.header[key] for key in ("qform_code", "sform_code", "xyzt_units"))
    assert (mask.header["descrip"], mask.shape, mask.get_data_dtype()) == (b"", SHAPE, np.uint8)
    inner = np.s_[3:-3, 3:-3, 3:-3]  # the border is extrapolated
    is_clear = abs(image[inner] % 1 - 0.5) > 1e-3  # a shift of a fiftieth of a voxel would exceed it
    assert np.array_equal(mask.get_fdata()[inner][is_clear], label[inner][is_clear])
    assert len(np.unique(label[inner])) == 3
    assert (mask.get_fdata() == label).mean() > 0.97


def test_a_labelled_folder_is_scored_and_no_file_is_replaced(make_task, site, tmp_path):
    _, affine, label = draw()
    save(site / "labelsTr/scan_0.nii.gz", np.minimum(label, 1), affine)
    assert predict(site).exit_code == 0
    with (tmp_path / "predictions/scores.csv").open() as file:
        rows = {(row["scan"], row["structure"]): row for row in csv.DictReader(file)}
    held_out = sorted({scan for (scan, _), row in rows.items() if row["set"] == "held-out"})
    assert held_out == list_names(make_task(site).test_data())
    assert float(rows["scan_1", "core"]["dice"]) > 0.98
    assert float(rows["scan_1", "core"]["label_ml"]) == pytest.approx((label == 2).sum() / 1000)
    assert rows["scan_0", "core"]["dice"] == ""
    (corrected := tmp_path / "predictions/scan_7.nii.gz").write_text("corrected by hand")
    (tmp_path / "predictions/scan_0.nii.gz").unlink()
    assert "already exists" in str(predict(site).exception)
    assert corrected.read_text() == "corrected by hand"
    assert not (tmp_path / "predictions/scan_0.nii.gz").exists()
    assert "holds the scans" in str(predict(site, "--out", site / "labelsTr", "--force").exception)
    assert predict(site / "imagesTr", "--force").exit_code == 0
    assert nibabel.load(corrected).shape == SHAPE


def test_a_site_uses_its_own_task_and_refuses_the_model_of_other_structures(make_task, site, tmp_path):
    config = 'name = "north"\nfederation = "local"\nserver = "127.0.0.1:1"\n'
    (tmp_path / "site.toml").write_text(config + '[tasks.scans]\nentry = "scans_task.py:make_task"\n')
    command = ["site", "predict", str(site / "imagesTr/scan_0.nii.gz"), "--home", str(tmp_path), "--json"]
    result = CliRunner().invoke(root, command)
    assert json.loads(result.stdout)["data"] == {"path": "predictions", "files": ["scan_0.nii.gz"]}
    write_model(tmp_path / "other.safetensors", make_task(labels=["background", "liver", "tumour"]).initial(0))
    assert "segments ['background', 'liver'" in str(predict(site, "--model", "other.safetensors").exception)


@pytest.mark.parametrize("part", [np.s_[:], np.s_[9:], np.s_[:, :, 7:8]], ids=["whole", "cut", "slice"])
@pytest.mark.parametrize("kind", ["plain", "anisotropic", "sagittal", "oblique"])
def test_scores_equal_those_of_monai(kind, part):
    offsets = (np.moveaxis(np.indices(SHAPE), 0, -1) - [9, 8, 7])[part]
    predicted, true = np.linalg.norm(offsets / [11, 4, 5], axis=-1) < 1, np.linalg.norm(offsets - 2, axis=-1) < 6
    pair = [torch.tensor(one)[None, None] for one in (predicted, true)]
    options = {"include_background": True, "spacing": np.linalg.norm(MATRICES[kind], axis=0).tolist()}
    expected = [
        metrics.compute_dice(*pair),
        metrics.compute_average_surface_distance(*pair, symmetric=True, **options),
        metrics.compute_hausdorff_distance(*pair, percentile=95, **options),
    ]
    affine = from_matvec(MATRICES[kind])
    assert score_mask(predicted, true, affine)[:3] == pytest.approx([one.item() for one in expected], rel=1e-5)
    assert score_mask(predicted & False, true, affine)[:3] == [0, np.inf, np.inf]
