"""The current code opens a release's models with ``Standardize`` and its renewed budgets, and finishes its runs.

See ``write_scaled.py`` for the recording.
"""

import json
import tarfile

import numpy as np
import pytest
from foedus.errors import ConfigError
from foedus.models.layout import Role, names
from foedus.models.modelfile import ModelFile
from release import V0_6
from release_state import (
    Recording,
    assert_includes,
    each_recording,
    finish_study,
    list_uses,
    opt_out,
    read_reported,
    since,
)
from release_studies import StudyFederation

RUNS = {"measuring": (3, 1), "head": (4, 3), "plain": (6, 5)}  # the rounds, and the one in which the run was killed
each_release = pytest.mark.parametrize("release", since(V0_6), ids=lambda release: release.name)


@pytest.fixture
def renewed(tmp_path, release):
    with tarfile.open(release.recorded / "scaled.tar.xz") as archive:
        archive.extraction_filter = getattr(tarfile, "tar_filter", None)  # added in Python 3.11.4
        archive.extractall(tmp_path, [member for member in archive if member.name.startswith("renewed")])  # noqa: S202
    return StudyFederation(tmp_path / "renewed")


def read_model(federation, name="model.safetensors"):
    return ModelFile.open(federation.folder / name).read()


def read_resumed(federation):
    return json.loads((federation.folder / "resumed.json").read_text())


def predict(model):
    """Return a model's logits, after checking that it has learned from the raw columns."""
    import release_scaled_task as task  # the other tests do without torch

    logits_NC, labels_N = task.predict(model)
    assert np.mean(logits_NC.argmax(1) == labels_N) > 0.8
    centers_F, scales_F = model.scale.reshape(-1, 2).T
    assert (np.abs(centers_F - task.CENTERS) < task.SCALES).all()
    assert (np.abs(np.log2(scales_F / task.SCALES)) < 1).all()
    return logits_NC


@each_recording("scaled")
def test_model_predicts_as_under_the_release(federation):
    np.testing.assert_allclose(predict(read_model(federation)), read_resumed(federation)["logits"], atol=1e-4)


@each_release
def test_head_only_model_keeps_the_body_and_the_scale_of_its_start(unpack, release):
    start, model = (read_model(unpack(Recording(release, "scaled", name))) for name in ("measuring", "head"))
    assert names(model.layout.of(Role.TRAINABLE)) == ("3.weight", "3.bias")
    assert model.frozen["1.weight"] == start.arrays()["1.weight"].tobytes()
    np.testing.assert_array_equal(model.scale, start.scale)


@each_release
@pytest.mark.slow
def test_renewed_ledger_knows_the_earlier_patients(renewed):
    command = ("ledger", "new-dataset", "toy", "toy-3", "--home", renewed.home(0))
    (renewed.home(0) / "first-patient").write_text("593")
    with pytest.raises(ConfigError, match=r"dataset site .* 7 of the task's 600 people"):
        renewed.json(*command)
    (renewed.home(0) / "first-patient").write_text("1200")
    assert_includes(renewed.json(*command), {"num_compared": 600, "unchecked": [], "max_epsilon": 20.0})


@each_recording("head", retired=False)
@pytest.mark.slow
def test_new_dataset_refuses_an_earlier_patient_who_returns(federation):
    reported = read_reported(federation)
    (federation.home(0) / "first-patient").write_text("599")
    federation.start_server()
    for index in federation.sites:
        federation.start(index)
    federation.wait(reported["run"], lambda _: "dataset site has already paid" in federation.log("site-0"))
    charged = list_uses(federation.describe_site(0)["ledger export"], "training")
    assert len(charged) == len(list_uses(reported["sites"][0]["ledger export"], "training"))


@each_recording("scaled", retired=False)
@pytest.mark.slow
def test_run_finishes_as_under_the_release(federation, recording):
    rounds, killed_in = RUNS[recording.folder]
    if recording.folder == "plain":
        opt_out(federation)
    shown = finish_study(federation, rounds=rounds, killed_in=killed_in)
    current, resumed = federation.describe_round(shown, killed_in), read_resumed(federation)
    if recording.folder == "head":  # the committee's random dither moves the weights by a small part of a step
        step_D = np.subtract(resumed["weights"], federation.describe_round(shown, killed_in + 1)["weights"])
        assert np.linalg.norm(np.subtract(current["weights"], resumed["weights"])) < 0.15 * np.linalg.norm(step_D)
    else:
        np.testing.assert_allclose(current["weights"], resumed["weights"], atol=1e-4)
    renamed = [{"site" if name == "toy" else name: one for name, one in site.items()} for site in resumed["epsilons"]]
    assert_includes(current["epsilons"], renamed)

    federation.fetch(shown.id, "last", federation.folder / "last.safetensors")
    model, released = read_model(federation, "last.safetensors"), read_model(federation)
    assert (model.layout, model.frozen) == (released.layout, released.frozen)
    tolerance = 1e-2 if killed_in == 1 else 1e-3  # the current code estimates the scale from the release's histograms
    np.testing.assert_allclose(model.scale, released.scale, rtol=tolerance)
    logits_NC = predict(model)
    if recording.folder == "plain":  # DP-SGD cannot be seeded
        np.testing.assert_allclose(logits_NC, resumed["logits"], atol=1e-3)
    federation.json("server", "audit", federation.folder / "server")
