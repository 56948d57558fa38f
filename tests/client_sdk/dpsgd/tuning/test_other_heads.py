"""Heads that are 1x1 convolutions or have no bias."""

import math

import foedus
import numpy as np
import pytest
import torch
from foedus.algorithms.tuning.direction import Tuning
from foedus.algorithms.tuning.recipe import Body, choose_settings, divide_sensitivity
from foedus.client_sdk.dpsgd.tuning.centring import centre_layers
from foedus.client_sdk.task import TrainingJob
from foedus.client_sdk.training.algorithm.structure import read_structure
from foedus.models.structure import DEBIASED, Layer, find_structure
from plain_runs import plain_plan
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

PLAN = plain_plan(name="toy", task="toy", rounds=4, privacy={"target_epsilon": 8.0})
JOB = TrainingJob(run="r", round=1, site="s", seed=0, training=PLAN.training, privacy=PLAN.privacy, rounds=4)
FEATURES = 3 + torch.randn(900, 8, generator=torch.Generator().manual_seed(0))
LABELS = FEATURES[:, :3].argmax(1)


def compute_losses(model, batch):
    return functional.cross_entropy(model(batch[0]), batch[1], reduction="none")


def make_task(model, losses=compute_losses, features=FEATURES, **options):
    return foedus.TorchTask(
        name="toy",
        model=model,
        loss=lambda model, batch: losses(model, batch).mean(),
        example_losses=losses,
        train_data=lambda: TensorDataset(features, LABELS),
        **options,
    )


def observe(task):
    return find_structure(task.layout().with_structure(read_structure(task, JOB) + DEBIASED))


def convolution(**options):
    return nn.Sequential(nn.Unflatten(1, (8, 1, 1)), nn.Conv2d(8, 3, 1, **options), nn.Flatten())


def adapted():
    return nn.Sequential(nn.Linear(8, 8).requires_grad_(False), nn.LayerNorm(8), nn.Linear(8, 3, bias=False))


def whole(head):
    return lambda: nn.Sequential(nn.Linear(8, 8), head())


@pytest.mark.parametrize(
    ("model", "groups"),
    [
        (convolution, ["head", "bias"]),
        (whole(convolution), ["body", "head", "bias"]),
        (lambda: convolution(bias=False), ["head"]),
        (lambda: convolution(padding=1, stride=3), ["body"]),
        (lambda: nn.Linear(8, 3, bias=False), ["head"]),
        (adapted, ["body", "head"]),
        (whole(lambda: nn.Linear(8, 3, bias=False)), ["body"]),
        (lambda: nn.Sequential(nn.Linear(8, 8, bias=False), nn.Linear(8, 3).requires_grad_(False)), ["body"]),
    ],
)
def test_groups_share_the_whole_sensitivity(model, groups):
    task = make_task(model)
    structure = observe(task)
    assert list(structure.groups) == groups
    assert structure.is_debiased == ("bias" in groups)
    assert math.hypot(*divide_sensitivity(structure).values()) == pytest.approx(1)
    grouped = [name for names in structure.groups.values() for name in names]
    assert sorted(grouped) == sorted(name for name, one in model().named_parameters() if one.requires_grad)


def test_body_learns_no_faster_than_a_head_without_a_bias():
    norms = {"error": 1.0, "loss": 1.0, "head": 8.0, "body": 0.5}
    settings = choose_settings(observe(make_task(adapted, head="2")), norms, 0.01, Body(16, 3.0))
    body, head = (one.step / one.clip_norm for one in settings.values())
    assert body == pytest.approx(head)


@pytest.mark.middle
def test_adapters_train_with_a_head_without_a_bias():
    def build():
        torch.manual_seed(0)
        model = adapted()
        nn.init.eye_(model[0].weight)
        return model

    task = make_task(build)
    history = foedus.simulate(dict.fromkeys("abc", task), rounds=16, privacy={"target_epsilon": 8.0})
    assert (task.load_module(history.model)(FEATURES).argmax(1) == LABELS).float().mean() > 0.8


def test_centring_keeps_a_convolutions_output_at_every_position():
    model, images = nn.Conv2d(3, 3, 1), torch.randn(2, 3, 3, 3)
    expected = model(images)
    assert centre_layers(model, Tuning({}, {Layer("weight", "bias", 3): np.arange(3, dtype=np.float32)}))
    torch.testing.assert_close(model(images), expected)


@pytest.mark.middle
@pytest.mark.parametrize("head", [convolution, lambda: nn.Linear(8, 3, bias=False)], ids=["convolution", "no bias"])
def test_only_the_head_trains_under_a_robust_rule(head):
    def build():
        torch.manual_seed(0)
        model = whole(head)()
        nn.init.eye_(model[0].weight)
        return model

    task, privacy = make_task(build), {"target_epsilon": 8.0, "layers": "head"}
    history = foedus.simulate(dict.fromkeys("abcd", task), rounds=16, aggregator="robust", privacy=privacy)
    model = task.load_module(history.model)
    assert torch.equal(model[0].weight, torch.eye(8))
    assert (model(FEATURES).argmax(1) == LABELS).float().mean() > 0.8


@pytest.mark.slow
def test_llama_has_a_head_only_as_a_classifier():
    transformers, peft = pytest.importorskip("transformers"), pytest.importorskip("peft")
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=20, num_labels=3, pad_token_id=0, **sizes)
    tokens = torch.randint(1, 20, (len(LABELS), 6))

    def classify(model, batch):
        return functional.cross_entropy(model(input_ids=batch[0]).logits, batch[1], reduction="none")

    def predict_next(model, batch):
        logits = model(input_ids=batch[0]).logits[:, :-1].transpose(1, 2)
        return functional.cross_entropy(logits, batch[0][:, 1:], reduction="none").mean(1)

    def classifier(**options):
        return peft.get_peft_model(transformers.LlamaForSequenceClassification(config), peft.LoraConfig(**options))

    def language_model():
        model = transformers.LlamaForCausalLM(config)
        model.model.requires_grad_(False)
        return model

    head = observe(make_task(lambda: classifier(task_type="SEQ_CLS"), classify, tokens)).head
    assert head.path == "base_model.model.score.modules_to_save.default"
    assert observe(make_task(lambda: classifier(target_modules=["down_proj"]), classify, tokens)).is_lora_only
    assert observe(make_task(language_model, predict_next, tokens)).head is None
