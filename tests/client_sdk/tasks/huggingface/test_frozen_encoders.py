"""Head-only tasks, and the cache of frozen encoder outputs on transformers models."""

from collections import defaultdict
from dataclasses import replace

import foedus
import huggingface as hf
import numpy as np
import peft
import pytest
import torch
import transformers
from foedus import huggingface_task
from foedus.client_sdk.dpsgd.encoder_cache.store import OutputStore
from foedus.client_sdk.dpsgd.mechanism import GaussianNoise
from foedus.client_sdk.task import TrainingJob
from foedus.client_sdk.training.conversion import module_to_layout, without_weights
from foedus.errors import ConfigError
from foedus.plan import ExamplePrivacy, LocalTraining
from observed_passes import observe_passes
from torch.utils._python_dispatch import TorchDispatchMode

NUM, STEPS, LAYERS = 6, 3, 3
WIDE = {"hidden_size": 128, "intermediate_size": 256}  # large enough to be cached
DROPOUT = {"hidden_dropout_prob": 0.1, "attention_probs_dropout_prob": 0.1}


def save_model(folder, name, **settings):
    torch.manual_seed(0)
    hf.build_base(name, LAYERS, **settings).base_model.save_pretrained(folder)


def make_task(folder, name="bert", **arguments):
    rows = [row | {"labels": index % 3} for index, row in enumerate(hf.examples(name, NUM))]
    objective = "image-classification" if name == "vit" else "classification"
    defaults = {"name": "case", "model": folder, "objective": objective, "labels": range(3), "train_data": rows}
    return huggingface_task(**defaults | arguments)


def list_trained_layers(model):
    return {name.rpartition(".")[0] for name, parameter in model.named_parameters() if parameter.requires_grad}


def test_head_only_trains_the_layers_that_the_checkpoint_lacks(tmp_path):
    transformers.BertModel(hf.build_base("bert").config, add_pooling_layer=False).save_pretrained(tmp_path)
    task = make_task(tmp_path, head_only=True)
    assert list_trained_layers(task.fresh()) == {"bert.pooler.dense", "classifier"}
    with without_weights(task.layout()):
        assert module_to_layout(task.model()) == task.layout()
    built = make_task(lambda: hf.build_base("bert", num_labels=3), head_only=True)
    assert list_trained_layers(built.fresh()) == {"classifier"}


@pytest.mark.parametrize("conflict", [{"peft_config": peft.LoraConfig()}, {"objective": "causal-lm", "labels": None}])
def test_head_only_is_refused_with_adapters_or_without_a_head(tmp_path, conflict):
    with pytest.raises(ConfigError, match="head"):
        make_task(tmp_path, head_only=True, **conflict)


class BlockCounter(TorchDispatchMode):
    """Counts the products in the first block's feed-forward layer, without those of traces and trials."""

    def __init__(self, task, passes=None):
        super().__init__()
        layers = (layer for layer in task.fresh().modules() if isinstance(layer, torch.nn.Linear))
        self._first = next(layer.weight[:2, :8] for layer in layers if layer.out_features == 256)
        self._passes, self.count = passes, 0

    def __torch_dispatch__(self, func, _types, args=(), kwargs=None):
        if func.overloadpacket in (torch.ops.aten.mm, torch.ops.aten.addmm):
            weight = [one for one in (*args, *(kwargs or {}).values()) if torch.is_tensor(one)][-1]
            is_first = weight.shape[1] == 256 and torch.allclose(weight.T[:2, :8].float(), self._first, 0.01)
            self.count += is_first and (self._passes is None or self._passes.current is not None)
        return func(*args, **(kwargs or {}))


def lora(*modules):
    return {"peft_config": peft.LoraConfig(target_modules=list(modules), layers_to_transform=[LAYERS - 1])}


CASES = {
    "bert-head": ("bert", {"head_only": True}),
    "bert-head-single": ("bert", {"head_only": True, "independent_examples": False}),
    "bert-head-bf16": ("bert", {"head_only": True, "precision": "bf16"}),
    "bert-lora": ("bert", lora("query", "value")),
    "llama-head": ("llama", {"head_only": True}),
    "llama-lora": ("llama", lora("q_proj", "v_proj")),
    "vit-head": ("vit", {"head_only": True}),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_frozen_blocks_run_once_per_record(tmp_path, monkeypatch, case):
    name, arguments = CASES[case]
    save_model(tmp_path, name, **WIDE)
    task = make_task(tmp_path, name, **arguments)
    monkeypatch.setattr(GaussianNoise, "add", lambda _self, total, *_, **__: total)

    def train(task, steps, number=1):
        privacy = ExamplePrivacy(noise_multiplier=1.0, clip_norm=1.0)
        training = LocalTraining(steps=steps, batch_size=NUM, learning_rate=0.5)
        job = TrainingJob(run="r", round=number, site="s", seed=3, training=training, privacy=privacy)
        task.private_terms(job)  # checks the task once, on synthetic examples
        with observe_passes() as passes, BlockCounter(task, passes) as counter:
            return task.train_privately(initial, job).model.trainable_D - initial.trainable_D, counter.count

    initial = task.initial(0)
    update, first_round = train(task, STEPS)
    assert first_round == NUM
    assert train(task, STEPS, 2)[1] == 0
    entries = [one.output for one in task._cached.encoder_outputs._entries.values() if type(one.output) is list]
    assert [len(entry) for entry in entries] == [3 if case == "llama-lora" else 1] * NUM
    expected, _ = train(replace(task, encoder_cache_bytes=0), STEPS)
    assert np.linalg.norm(update - expected) < (0.03 if "bf16" in case else 1e-4) * np.linalg.norm(expected)


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_exact_evaluation_runs_the_frozen_blocks_once(tmp_path, case):
    name, arguments = CASES[case]
    save_model(tmp_path, name, **WIDE)
    task = make_task(tmp_path, name, **arguments)
    task = replace(task, test_data=task.train_data)
    initial = task.initial(0)
    with BlockCounter(task) as first:
        expected = task.evaluate(initial).metrics
    with BlockCounter(task) as second:
        assert task.evaluate(initial).metrics == expected
    assert first.count > second.count == 0
    assert replace(task, encoder_cache_bytes=0).evaluate(initial).metrics == pytest.approx(expected, rel=1e-5)


@pytest.mark.slow
def test_a_private_simulation_reuses_outputs_over_rounds(tmp_path, monkeypatch):
    save_model(tmp_path, "bert", **WIDE, **DROPOUT)
    add, sizes = OutputStore.add, defaultdict(list)

    def note_size(store, key, output, tensors):
        sizes[store].extend([sum(map(torch.numel, output))] if type(output) is list else [])
        add(store, key, output, tensors)

    monkeypatch.setattr(OutputStore, "add", note_size)
    monkeypatch.setattr("foedus.simulations.simulation.require_sound_tasks", lambda *_: None)  # its sample is random
    sites = {name: make_task(tmp_path, head_only=True, independent_examples=False) for name in ("a", "b")}
    privacy = {"target_epsilon": 8.0, "tune": "auto"}
    foedus.simulate(sites, rounds=3, training={"steps": 3, "batch_size": NUM}, privacy=privacy)
    assert [one for one in sizes.values() if len(one) > 1] == [[WIDE["hidden_size"]] * NUM] * 2  # a rehearsal has one
