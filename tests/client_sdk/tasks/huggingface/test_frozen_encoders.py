"""Head-only tasks, and the cache of frozen encoder outputs on transformers models."""

from dataclasses import replace

import foedus
import huggingface as hf
import numpy as np
import peft
import pytest
import torch
import transformers
from foedus import huggingface_task
from foedus.client_sdk.dpsgd.mechanism import GaussianNoise
from foedus.client_sdk.dpsgd.vmap.group import unobserved
from foedus.client_sdk.task import TrainingJob
from foedus.client_sdk.training.conversion import module_to_layout, without_weights
from foedus.errors import ConfigError
from foedus.plan import ExamplePrivacy, LocalTraining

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
    task, rows = make_task(tmp_path, name, **arguments), []
    monkeypatch.setattr(GaussianNoise, "add", lambda _self, total, *_, **__: total)
    # Count the rows in the first block's feed-forward layer. A hook would prevent caching.
    forward = torch.nn.Linear.forward
    first = next(m.weight for m in task.fresh().modules() if isinstance(m, torch.nn.Linear) and m.out_features == 256)

    def count_rows(layer, x):
        if layer.out_features == 256 and torch.equal(layer.weight, first):
            rows.append(len(x))
        return forward(layer, x)

    def train(task, steps, number=1):
        privacy = ExamplePrivacy(noise_multiplier=1.0, clip_norm=1.0)
        training = LocalTraining(steps=steps, batch_size=NUM, learning_rate=0.5)
        job = TrainingJob(run="r", round=number, site="s", seed=3, training=training, privacy=privacy)
        task.private_terms(job)  # checks the task once, on synthetic examples
        rows.clear()
        return task.train_privately(initial, job).model.trainable_D - initial.trainable_D, sum(rows)

    initial = task.initial(0)
    monkeypatch.setattr(torch.nn.Linear, "forward", count_rows)
    update, first_round = train(task, STEPS)
    assert first_round > 0
    assert train(task, STEPS, 2)[1] == 0
    expected, _ = train(replace(task, encoder_cache_bytes=0), STEPS)
    assert np.linalg.norm(update - expected) < (0.03 if "bf16" in case else 1e-4) * np.linalg.norm(expected)


@pytest.mark.slow
def test_a_private_simulation_reuses_outputs_over_rounds(tmp_path, monkeypatch):
    save_model(tmp_path, "bert", **WIDE, **DROPOUT)
    forward, calls = transformers.BertModel.forward, []

    def count_calls(model, *args, **kwargs):
        with unobserved():
            if (model.embeddings.LayerNorm.weight == 1).all():  # a synthetic trial has random weights
                calls.append(None)
        return forward(model, *args, **kwargs)

    def simulate(steps):
        calls.clear()
        sites = {name: make_task(tmp_path, head_only=True, independent_examples=False) for name in ("a", "b")}
        training = {"steps": steps, "batch_size": NUM}
        privacy = {"target_epsilon": 8.0, "tune": "auto"}
        foedus.simulate(sites, rounds=3, training=training, privacy=privacy)
        return len(calls)

    monkeypatch.setattr(transformers.BertModel, "forward", count_calls)
    monkeypatch.setattr("foedus.simulations.simulation.require_sound_tasks", lambda *_: None)  # its sample is random
    assert 2 * NUM <= simulate(1) == simulate(5)
