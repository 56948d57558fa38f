"""A module's own frozen weights serve as a base that is named by digest, and a changed base never goes unnoticed."""

import hashlib
import os
import time
from dataclasses import replace
from types import SimpleNamespace

import foedus
import numpy as np
import pytest
import release_frozen_task
import safetensors.torch
import torch
from foedus.client_sdk.task import TrainingJob
from foedus.client_sdk.trainer.call import NO_CONTROL
from foedus.client_sdk.trainer.task_calls import ListMissingTensors
from foedus.client_sdk.training.conversion import load_model, module_to_layout, module_to_model
from foedus.client_sdk.training.frozen_source import build_frozen, guard_base
from foedus.core import digest_cache
from foedus.errors import BaseUnavailable
from foedus.models.frozen_base import FrozenBase
from foedus.models.modelfile import write_model
from foedus.plan import LocalTraining
from foedus.simulations.virtual.fleet import Fleet
from torch import nn

JOB = TrainingJob(run="r", round=1, site="a", training=LocalTraining(steps=2), seed=1)


def save_pretrained(path, seed):
    """Write a checkpoint in place, as ``cp`` does."""
    weight = torch.randn(2000, 16, generator=torch.Generator().manual_seed(seed))
    path.write_bytes(safetensors.torch.save({"weight": weight}))
    return path


def make_task(path, during_loss=lambda: None, max_norm=None):
    def build():  # maps the file, as from_pretrained does
        embedding = nn.Embedding.from_pretrained(safetensors.torch.load_file(path)["weight"], max_norm=max_norm)
        return nn.Sequential(embedding, nn.Linear(16, 16).requires_grad_(False), nn.Linear(16, 1))

    def loss(model, batch):
        during_loss()
        return model(batch).square().mean()

    examples = list(torch.arange(8))
    return foedus.TorchTask(name="t", model=build, loss=loss, train_data=lambda: examples, test_data=lambda: examples)


@pytest.fixture
def pretrained(disk_path):
    return save_pretrained(disk_path / "pretrained.safetensors", 0)


def name_embedding(folder, whole):
    return write_model(folder / "partial", whole, omit=["0.weight"]).read()


@pytest.mark.parametrize("max_norm", [None, 1.0])
def test_named_base_trains_like_a_whole_model(tmp_path, pretrained, max_norm):
    task = make_task(pretrained, max_norm=max_norm)  # max_norm modifies the frozen embedding in place
    whole = task.initial(5)
    with guard_base(name_embedding(tmp_path, whole), task) as model:
        trained = task.train(model, JOB).model
    np.testing.assert_array_equal(trained.trainable_D, task.train(whole, JOB).model.trainable_D)
    assert {name: bytes(raw) for name, raw in build_frozen(task).items()} == task.initial(0).frozen


def test_other_pretrained_weights_are_refused_by_name(tmp_path, pretrained):
    task = make_task(pretrained)
    model = name_embedding(tmp_path, task.initial(0))
    save_pretrained(pretrained, 1)
    with pytest.raises(BaseUnavailable, match=r"tensor '0\.weight'"):
        task.evaluate(model)


def test_checkpoint_overwritten_during_the_job_is_detected(tmp_path, pretrained):
    task = make_task(pretrained, lambda: save_pretrained(pretrained, 1))
    model = name_embedding(tmp_path, task.initial(0))
    with pytest.raises(BaseUnavailable, match="changed during the job"), guard_base(model, task) as guarded:
        task.train(guarded, JOB)


EMBEDDING_BYTES = 2000 * 16 * 4


@pytest.fixture
def site(disk_path, pretrained, monkeypatch):
    """A site's store with a manifest, and a function that runs a job and counts its hashes of the embedding."""
    monkeypatch.setattr(digest_cache, "SETTLE_SECONDS", 0.02)
    sizes, sha256 = [], hashlib.sha256
    monkeypatch.setattr(hashlib, "sha256", lambda raw=b"", **options: sizes.append(len(raw)) or sha256(raw, **options))
    whole = make_task(pretrained).initial(0)
    manifest = write_model(disk_path / "whole", whole).manifest()
    (store := disk_path / "store").mkdir()
    (store / manifest.sha256).write_bytes(manifest.content)
    wait_until_settled(pretrained)
    if digest_cache.FileVersion.read(pretrained) is None:
        pytest.skip("the temporary folder's file system has no reliable change times")

    def run_job(task):
        sizes.clear()
        with guard_base(replace(whole, frozen=FrozenBase(manifest, store)), task) as model:
            task.train(model, JOB)
        return sizes.count(EMBEDDING_BYTES)

    return SimpleNamespace(run_job=run_job, store=store, manifest=manifest, whole=whole)


def wait_until_settled(path):
    while time.time() - path.stat().st_ctime < digest_cache.SETTLE_SECONDS:
        time.sleep(0.005)


def overwrite_keeping_times(path, write):
    """Write like ``cp -p``, which leaves the inode, the size and the modification time as they were."""
    before = path.stat()
    write()
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert (path.stat().st_ino, path.stat().st_size) == (before.st_ino, before.st_size)
    wait_until_settled(path)


def test_mapped_base_is_hashed_once_until_its_file_changes(site, pretrained):
    assert [site.run_job(make_task(pretrained)) for _ in range(3)] == [1, 0, 0]
    overwrite_keeping_times(pretrained, lambda: save_pretrained(pretrained, 0))
    assert [site.run_job(make_task(pretrained)) for _ in range(2)] == [1, 0]


def test_check_before_the_first_job_is_the_only_one(site, pretrained):
    call = ListMissingTensors(site.store, site.manifest.sha256, JOB.training, keep=False)
    assert call.perform(make_task(pretrained), NO_CONTROL) == []
    assert site.run_job(make_task(pretrained)) == 0


@pytest.mark.parametrize("change", ["overwritten", "replaced", "edited", "transposed", "random", "during-job"])
def test_verified_base_is_refused_after_a_change(site, pretrained, change):
    task = make_task(pretrained)
    site.run_job(task)

    def overwrite():
        overwrite_keeping_times(pretrained, lambda: save_pretrained(pretrained, 1))

    def build():
        module = make_task(pretrained).model()
        weight = module[0].weight
        if change == "edited":  # leaves no trace in the tensor's version or address
            torch.from_dlpack(weight.data)[1000, 3] += 1
        weight.data = {"transposed": weight.view(16, -1).T, "random": torch.randn(2000, 16)}.get(change, weight.data)
        return module

    if change == "overwritten":
        overwrite()
    elif change == "replaced":
        save_pretrained(pretrained.with_name("new"), 1).replace(pretrained)
    elif change == "during-job":
        task = make_task(pretrained, overwrite)
    with pytest.raises(BaseUnavailable, match=r"tensor '0\.weight'"):
        site.run_job(replace(task, model=build))


def test_fetched_tensor_is_hashed_once_and_its_damage_is_noticed(site, pretrained):
    stored = site.store / site.manifest.digests["0.weight"]
    stored.write_bytes(site.whole.frozen["0.weight"])
    save_pretrained(pretrained, 1)
    wait_until_settled(pretrained)
    assert [site.run_job(make_task(pretrained)) for _ in range(2)] == [1, 0]
    overwrite_keeping_times(stored, lambda: stored.write_bytes(bytes(EMBEDDING_BYTES)))
    with pytest.raises(BaseUnavailable, match="damaged"):
        site.run_job(make_task(pretrained))


@pytest.mark.parametrize(("name", "value"), [("STAMPED_TYPES", ()), ("SETTLE_SECONDS", 3600)])
def test_file_whose_changes_might_go_unnoticed_is_always_hashed(site, pretrained, monkeypatch, name, value):
    monkeypatch.setattr(digest_cache, name, value)
    assert [site.run_job(make_task(pretrained)) for _ in range(2)] == [2, 2]  # before and after training


@pytest.mark.parametrize("omit", [[], ["scalar"], ["scalar", "strided", "empty", "flags"]])
def test_any_dtype_and_stride_loads(tmp_path, omit):
    def build():
        tensors = {
            "scalar": torch.tensor(1.5, dtype=torch.bfloat16),
            "strided": torch.arange(6.0).reshape(2, 3).T,
            "empty": torch.zeros(0, 3),
            "flags": torch.tensor([True, False]),
        }
        frozen = {name: nn.Parameter(tensor, requires_grad=False) for name, tensor in tensors.items()}
        return nn.ParameterDict(frozen | {"w": nn.Parameter(torch.ones(2))})

    module = build()
    model = write_model(tmp_path / "model", module_to_model(module, module_to_layout(module)), omit=omit).read()
    for name in module.keys() - omit:
        module[name].data.zero_()
    load_model(module, model)
    torch.testing.assert_close(module.state_dict(), build().state_dict(), rtol=0, atol=0)


def test_simulation_starts_from_a_file_without_its_base(tmp_path):
    task = release_frozen_task.task_for(pretrained=release_frozen_task.save_pretrained(tmp_path / "embedding.npy"))
    whole = task.initial(3)
    path = write_model(tmp_path / "partial", whole, omit=["embedding"]).path
    result = foedus.simulate({"a": task}, rounds=2, training={"epochs": 1}, model=path).model
    np.testing.assert_allclose(result.trainable_D, release_frozen_task.reference(whole, [0], 2), atol=1e-7)
    assert result.frozen == whole.frozen


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"coordinator": "asynchronous", "buffer": {"size": 2}},
        {"coordinator": "gossip", "gossip": {"topology": "ring"}},
        {"coordinator": "gossip", "gossip": {"topology": "ring"}, "fleet": Fleet()},
    ],
    ids=["synchronous", "asynchronous", "gossip", "virtual-gossip"],
)
def test_simulation_writes_the_base_at_most_when_it_starts(pretrained, settings):
    def simulate(rounds):
        before = count_written()
        history = foedus.simulate(task, sites=2, rounds=rounds, training={"epochs": 1}, **settings)
        return history, count_written() - before

    def count_written():
        with open("/proc/self/io") as file:
            return int(file.read().split("wchar:")[1].split()[0])

    pretrained.write_bytes(safetensors.torch.save({"weight": torch.ones(250_000, 16)}))
    task = replace(make_task(pretrained), test_data=lambda: list(torch.arange(8, 16)))
    (_, first), (history, longer) = simulate(1), simulate(3)
    assert longer - first < 250_000 * 16 * 4 / 4
    assert history.model.frozen == task.initial(0).frozen
