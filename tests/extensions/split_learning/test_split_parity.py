"""Split training gives the weights of unsplit training, and sends only what the plan says."""

from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch
from foedus import simulate
from foedus.client_sdk.task import TrainingJob, job_seed
from foedus.client_sdk.training.algorithm.runner import train_model
from foedus.client_sdk.training.schedule import batches
from foedus.errors import ConfigError
from foedus.extensions.split_learning.in_process import InProcessSplitTask
from foedus.models.layout import Role
from foedus.plan import LocalTraining, SplitLearning
from split_task import PLAIN, U_SHAPED, build_model, make_data, make_task
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader

SHAPES = pytest.mark.parametrize("split", [PLAIN, U_SHAPED], ids=["plain", "u-shaped"])
MOMENTUM = {"epochs": 2, "batch_size": 8, "learning_rate": 0.05, "momentum": 0.9}


class Wire(list):
    """The messages of a job, as (sent by the site, header, bytes)."""

    def __call__(self, *message):
        self.append(message)

    def join(self, from_site):
        return b"".join(content for sender, _, content in self if sender == from_site)

    def kinds(self):
        return [header.kind for _, header, _ in self]


def assert_same_training(task, split, training=MOMENTUM, tolerance=1e-6):
    job = TrainingJob(run="r", round=1, site="a", seed=7, training=LocalTraining(**training))
    initial, wire = task.initial(3), Wire()
    wrapped = InProcessSplitTask(task, SplitLearning(**split), wire)
    expected, actual = train_model(task, initial, job), train_model(wrapped, initial, job)
    assert np.abs(expected.model.trainable_D - initial.trainable_D).max() > 1000 * 1e-6
    for name, values in expected.model.arrays().items():
        np.testing.assert_allclose(actual.model.arrays()[name], values, rtol=0, atol=tolerance, err_msg=name)
    assert (actual.num_examples, actual.num_steps) == (expected.num_examples, expected.num_steps)
    assert actual.metrics == pytest.approx(expected.metrics, abs=10 * tolerance)
    measured = InProcessSplitTask(task, SplitLearning(**split)).evaluate(expected.model)
    assert measured.metrics == pytest.approx(task.evaluate(expected.model).metrics, abs=tolerance)
    return wire, initial


@pytest.mark.sample("momentum-plain", "adamw-u-shaped", "clipping-fedprox-u-shaped")
@SHAPES
@pytest.mark.parametrize(
    "training",
    [
        MOMENTUM,
        {"steps": 7, "batch_size": 8, "optimizer": "adamw", "weight_decay": 0.1, "schedule": "cosine"},
        MOMENTUM | {"max_gradient_norm": 0.3, "proximal_mu": 0.5},
    ],
    ids=["momentum", "adamw", "clipping-fedprox"],
)
def test_split_training_equals_unsplit_training_with_batchnorm_and_dropout(split, training):
    assert_same_training(make_task(), split, training)


@SHAPES
def test_micro_batches_are_weighted_alike_on_both_sides(split):
    def loss(model, batch):
        return functional.cross_entropy(model(batch[0]), batch[1], torch.tensor([1.0, 5.0, 0.2]))

    assert_same_training(make_task(loss=loss, micro_batch_size=4), split)


class Functional(nn.Module):
    """A model with code between its layers, a parameter outside them, and a layer that it never calls."""

    def __init__(self, skip=False):
        super().__init__()
        self.offset, self.skip = nn.Parameter(torch.randn(64)), skip
        self.first, self.second, self.third = nn.Linear(64, 64), nn.Linear(64, 12), nn.Linear(12, 12)
        self.unused, self.last = nn.Linear(2, 2), nn.Linear(12, 3)

    def forward(self, images):
        hidden = functional.dropout(self.first(images.flatten(1) + self.offset).relu(), 0.2, self.training)
        hidden = self.second(hidden).tanh() + (images.mean() if self.skip else 0)
        return self.last(hidden + self.third(hidden))


def twice_loss(model, batch):
    one, other = model(batch[0]), model(batch[0].flip(3))
    return functional.cross_entropy(one, batch[1]) + functional.mse_loss(one, other)


def frozen_model(names):
    model = Functional()
    for name, parameter in model.named_parameters():
        parameter.requires_grad_(name.partition(".")[0] not in names)
    return model


@pytest.mark.sample("functional-plain", "two-calls-u-shaped", "frozen-site-u-shaped")
@pytest.mark.parametrize("split", [{"cut": "second"}, {"cut": "second", "head": "last"}], ids=["plain", "u-shaped"])
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"loss": twice_loss},
        {"model": partial(frozen_model, ("offset", "first"))},
        {"model": partial(frozen_model, ("second", "third", "unused"))},
    ],
    ids=["functional", "two-calls", "frozen-site", "frozen-worker"],
)
def test_models_and_losses_of_other_forms_give_the_unsplit_weights(split, options):
    assert_same_training(make_task(**{"model": Functional} | options), split)


@pytest.mark.parametrize("permute", [torch.randperm, np.random.permutation], ids=["torch", "numpy"])
def test_the_worker_repeats_random_draws_of_the_loss(permute):
    """With mixup, the worker's loss must permute the labels as the site permuted the images."""
    seen = []

    def loss(model, batch):
        order = permute(len(batch[1]))
        if torch.is_grad_enabled():
            seen.append(order.tolist())
        return functional.cross_entropy(model(batch[0][order]), batch[1][order])

    task = make_task(loss=loss)
    job = TrainingJob(run="r", round=1, site="a", seed=7, training=LocalTraining(steps=3, batch_size=8))
    InProcessSplitTask(task, SplitLearning(**PLAIN)).train(task.initial(0), job)
    assert seen[0::2] == seen[1::2]
    assert len({tuple(order) for order in seen}) == 3


@SHAPES
def test_a_site_exchanges_only_its_own_weights_and_never_its_inputs(split):
    wire, initial = assert_same_training(make_task(), split)
    own = ("0.", "1.", "12.") if "head" in split else ("0.", "1.")
    for from_site in (False, True):
        names = [header.name for sender, header, _ in wire if sender == from_site and header.kind == "weight"]
        assert sorted(names) == sorted(name for name in initial.arrays() if name.startswith(own))
    assert initial.arrays()["9.weight"].tobytes()[:64] not in wire.join(from_site=False)
    images, labels = make_data(0, 40).tensors
    assert not any(image.numpy().tobytes()[:32] in wire.join(from_site=True) for image in images)
    _, first = next(batches(7, 40, 8, 0, 1))
    assert (labels[first].numpy().tobytes() in wire.join(from_site=True)) == ("head" not in split)
    assert wire.kinds().count("backward") == (10 if "head" in split else 0)  # a plain step is one round trip


@pytest.mark.parametrize(
    ("split", "options", "reason"),
    [
        ({"cut": "fourth"}, {}, "not a submodule"),
        ({"cut": "first"}, {}, "inputs themselves"),
        ({"cut": "unused"}, {}, "not called"),
        ({"cut": "third", "head": "second"}, {}, "does not run after"),
        ({"cut": "second"}, {"model": partial(Functional, skip=True)}, "values of 'images'"),
        ({"cut": "second", "head": "last"}, {"model": partial(Functional, skip=True)}, "values of 'images'"),
        ({"cut": "second"}, {"precision": "fp16"}, "float16"),
        ({"cut": "second"}, {"train_function": lambda *_: (1, {})}, "train_function"),
        ({"cut": "second"}, {"metrics": lambda model, _: {"x": model.third(torch.ones(12)).sum()}}, "outside a call"),
    ],
)
def test_a_split_that_would_be_wrong_or_disclose_the_inputs_is_refused(split, options, reason):
    with pytest.raises(ConfigError, match=reason):
        simulate({"a": make_task(**{"model": Functional} | options)}, rounds=1, split=split, training={"steps": 1})


def build_mlp():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 20), nn.ReLU(), nn.Linear(20, 10), nn.ReLU(), nn.Linear(10, 3))


def run_reference_splitfed(initial, parts, rounds, seed):
    """SplitFed V1 (Thapa et al. 2022) in NumPy, with hand-written gradients: both halves are averaged every round."""
    weights = {name: values.astype(np.float64) for name, values in initial.arrays().items()}
    for number in range(1, rounds + 1):
        trained, counts = [], []
        for site, part in parts.items():
            images, labels = (tensor.numpy() for tensor in make_data(part, 40 + 12 * part).tensors)
            own = {name: values.copy() for name, values in weights.items()}
            for _, rows in batches(job_seed(seed, number, site), len(labels), 8, 0, 4):
                inputs = [images[rows].reshape(len(rows), -1)]
                for layer in "13":  # the site's layer, then the worker's first
                    inputs.append(np.maximum(inputs[-1] @ own[f"{layer}.weight"].T + own[f"{layer}.bias"], 0))
                scores = np.exp(inputs[-1] @ own["5.weight"].T + own["5.bias"])
                gradient = (scores / scores.sum(1, keepdims=True) - np.eye(3)[labels[rows]]) / len(rows)
                for layer, x in zip("531", reversed(inputs), strict=True):
                    below = gradient @ own[f"{layer}.weight"] * (x > 0)
                    own[f"{layer}.weight"] -= 0.1 * gradient.T @ x
                    own[f"{layer}.bias"] -= 0.1 * gradient.sum(0)
                    gradient = below
            trained.append(own)
            counts.append(len(labels))
        weights = {name: np.average([own[name] for own in trained], axis=0, weights=counts) for name in weights}
    return weights


@pytest.mark.parametrize("split", [{"cut": "3"}, {"cut": "2", "head": "5"}], ids=["plain", "u-shaped"])
def test_splitfed_matches_an_independent_reference(split):
    parts = {"a": 0, "b": 1, "c": 2}
    tasks = {site: make_task(part, model=build_mlp) for site, part in parts.items()}
    initial, training = tasks["a"].initial(1), {"steps": 4, "batch_size": 8, "learning_rate": 0.1}
    history = simulate(tasks, rounds=3, seed=4, training=training, split=split, model=initial, vectorised=True)
    activations = 3 * 3 * (4 * 8 + 2 * 20) * 20 * 4  # rounds, sites, examples trained or twice evaluated, values
    assert history.rounds[-1].upload_bytes > activations + 3 * 3 * 65 * 20 * 4
    for name, values in run_reference_splitfed(initial, parts, 3, 4).items():
        np.testing.assert_allclose(history.model.arrays()[name], values, rtol=0, atol=1e-6, err_msg=name)


def test_sampling_robust_rules_and_server_optimizers_work_as_without_a_split():
    tasks = {f"site-{part}": make_task(part, model=build_mlp) for part in range(4)}
    keys = {"aggregator": "median", "cohort": {"count": 3}, "server_optimizer": {"name": "fedavgm"}, "rounds": 2}
    keys |= {"training": {"steps": 2}, "evaluation": {"every": 0}}
    expected, actual = simulate(tasks, **keys), simulate(tasks, split={"cut": "3"}, **keys)
    np.testing.assert_array_equal(actual.model.trainable_D, expected.model.trainable_D)


@pytest.mark.slow
def test_central_dp_runs_with_a_split():
    tasks = {f"site-{part}": make_task(part, model=build_mlp) for part in range(3)}
    privacy = {"unit": "site", "clip_norm": 0.01, "noise_multiplier": 0.01}
    keys = {"rounds": 2, "training": {"steps": 2}, "privacy": privacy, "cohort": {"count": 3}}
    expected, actual = simulate(tasks, **keys), simulate(tasks, split={"cut": "3"}, **keys)
    np.testing.assert_allclose(actual.model.trainable_D, expected.model.trainable_D, atol=5e-4)


HF_SPLITS = {
    "bert-plain": ("bert", {"cut": "layer.1"}),
    "bert-u": ("bert", {"cut": "layer.1", "head": "classifier"}),
    "gpt2-u": ("gpt2", {"cut": "h.1", "head": "ln_f"}),
    "llama-plain": ("llama", {"cut": "layers.1"}),
    "llama-tied-u": ("llama-tied", {"cut": "layers.0", "head": "lm_head"}),
    "llama-bf16-u": ("llama-bf16", {"cut": "layers.1", "head": "lm_head"}),
    "vit-plain": ("vit", {"cut": "layers.1"}),
}
DROPOUT = {
    "bert": {"hidden_dropout_prob": 0.1, "attention_probs_dropout_prob": 0.1},
    "gpt2": {"resid_pdrop": 0.1, "embd_pdrop": 0.1, "attn_pdrop": 0.1},
}


@pytest.mark.slow
@pytest.mark.parametrize("own_loss", [False, True], ids=["task-loss", "model-loss"])
@pytest.mark.parametrize("lora", ["", "+lora"], ids=["full", "lora"])
@pytest.mark.parametrize("case", HF_SPLITS)
def test_hugging_face_models_give_the_unsplit_weights_and_keep_their_tokens(case, lora, own_loss):
    import huggingface

    (family, split), training = HF_SPLITS[case], {"steps": 4, "batch_size": 4, "optimizer": "adamw"}
    task = huggingface.task(family + lora, own_loss=own_loss, layers=3, **DROPOUT.get(family, {}))
    if case == "llama-plain" and own_loss:  # its labels are its input
        with pytest.raises(ConfigError, match="values of 'labels'"):
            assert_same_training(task, split, training)
        return
    wire, _ = assert_same_training(task, split, training)
    sent = wire.join(from_site=True)
    for example in huggingface.examples(family):
        assert example.get("input_ids", example.get("pixel_values")).numpy().tobytes()[:32] not in sent


@pytest.mark.slow
def test_tied_weights_on_both_sides_are_refused_unless_they_are_frozen():
    import huggingface

    with pytest.raises(ConfigError, match="tied weights"):
        assert_same_training(huggingface.task("gpt2"), {"cut": "h.1"})
    assert_same_training(huggingface.task("gpt2+lora"), {"cut": "h.1"})


@pytest.mark.slow
@pytest.mark.parametrize("lora", [False, True], ids=["full", "lora"])
def test_a_site_builds_a_pretrained_model_without_its_checkpoint(tmp_path, lora):
    import huggingface
    from foedus import huggingface_task
    from foedus.client_sdk.training.conversion import module_to_layout
    from foedus.extensions.split_learning.site_model import build_skeleton

    huggingface.build_base("bert").bert.save_pretrained(tmp_path)
    task = huggingface_task(
        name="notes",
        model=tmp_path,
        objective="classification",
        labels=range(3),
        train_data=[{key: value.tolist() for key, value in row.items()} for row in huggingface.examples("bert")],
        peft_config=huggingface.lora_config("bert") if lora else None,
    )
    assert_same_training(replace(task, test_data=task.train_data), {"cut": "layer.1", "head": "classifier"})
    layout = task.layout()
    (tmp_path / "model.safetensors").unlink()
    skeleton = build_skeleton(task, layout)
    assert module_to_layout(skeleton) == layout
    assert all(parameter.is_meta for parameter in skeleton.parameters())
    assert bool(layout.of(Role.FROZEN)) == lora


@pytest.mark.slow
def test_a_decoder_that_classifies_by_its_token_ids_needs_the_u_shape():
    import huggingface
    import transformers

    config = huggingface.build_base("gpt2", num_labels=3).config
    task = replace(huggingface.task("bert"), model=lambda: transformers.GPT2ForSequenceClassification(config))
    with pytest.raises(ConfigError, match="values of 'input_ids'"):
        assert_same_training(task, {"cut": "h.1"})
    assert_same_training(task, {"cut": "h.1", "head": "score"})


@pytest.mark.slow
@SHAPES
@pytest.mark.parametrize(
    "options",
    [
        {"precision": "bf16"},
        {"optimizer": lambda parameters, _: torch.optim.RMSprop(parameters.values(), 0.01)},
        {"train_data": lambda: DataLoader(make_data(0, 40), shuffle=True, num_workers=1)},
        {"model": partial(lambda module: module, build_model())},
    ],
    ids=["bf16", "own-optimizer", "data-loader", "shared-module"],
)
def test_options_of_the_training_loop_give_the_unsplit_weights(split, options):
    assert_same_training(make_task(**options), split)
