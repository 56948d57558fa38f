"""DP-SGD on Hugging Face models equals clipping one example at a time, in one process and with sharded weights."""

from dataclasses import replace
from functools import cache
from unittest.mock import patch

import huggingface as hf
import peft
import pytest
import torch
import transformers
from cluster_huggingface_dpsgd import AT_ONCE, COUNT, NEGLIGIBLE, compare_all, private_task, reference, relative_error
from cluster_launching import launch
from foedus import TrainingJob
from foedus.client_sdk.config.cluster import ParallelLayout
from foedus.client_sdk.dpsgd.loading.sampling import BATCHED, GRAPH, LOOP
from foedus.client_sdk.dpsgd.passes.slots import Demand
from foedus.plan import ExamplePrivacy, LocalTraining
from observed_passes import hide_from_graph, observe_passes

pytestmark = pytest.mark.slow

FSDP, TP = ParallelLayout(dp=2, shard=True), ParallelLayout(tp=2)
BOTH = ParallelLayout(dp=2, tp=2, shard=True)
CASES = [
    *((name, layout, True) for name in hf.NAMES for layout in (FSDP, TP)),
    ("t5", FSDP, False),
    ("stepper", FSDP, True),
    ("gpt2", TP, False),
    ("llama", TP, False),
    ("qwen3", TP, True),
    ("opt+lora", TP, True),
    ("llama-tied", BOTH, True),
]
CASES_PER_LAUNCH = 4  # they share the ranks' start-up, and also one time limit


def tolerance(name):
    return 2e-2 if "bf16" in name else 2e-5


def step_error(task):
    """Take one full-batch step with negligible noise. Return its error against the reference, and its paths."""
    start = task.initial(0)
    clip_norm, expected = reference(task, start)
    rate = 1024  # large, so that the update is not lost in the rounding of the weights
    training = LocalTraining(steps=1, batch_size=COUNT, learning_rate=rate * COUNT)
    privacy = ExamplePrivacy(noise_multiplier=NEGLIGIBLE, clip_norm=clip_norm)
    job = TrainingJob(run="r", round=1, site="s", seed=0, training=training, privacy=privacy)
    task.private_terms(job)  # the rehearsal's step is not to be observed
    # For so few examples, the planner could find groups too expensive.
    with observe_passes() as passes, patch.object(Demand, "choose_size", return_value=AT_ONCE):
        before, after = start.arrays(), task.train_privately(start, job).model.arrays()
    return relative_error({name: (before[name] - after[name]) / rate for name in expected}, expected), passes.paths


def without_graph(task):
    return replace(task, example_losses=hide_from_graph(task.example_losses))


@pytest.mark.sample("gpt2", "t5")
@pytest.mark.parametrize("name", hf.NAMES)
def test_batched(name):
    error, paths = step_error(without_graph(private_task(name)))
    assert error < tolerance(name)
    assert paths == {BATCHED}


@pytest.mark.parametrize("name", hf.NAMES)
def test_graph_with_the_model_s_own_loss(name):
    error, paths = step_error(private_task(name, declared=False))
    assert error < tolerance(name)
    assert paths == {GRAPH}


def opt(**settings):
    sizes = {"hidden_size": 32, "word_embed_proj_dim": 32, "ffn_dim": 64, "num_attention_heads": 4}
    config = transformers.OPTConfig(vocab_size=97, num_hidden_layers=2, **sizes | {"dropout": 0.0} | settings)
    return transformers.OPTForCausalLM(config)


def swin(**settings):
    sizes = {"image_size": 16, "patch_size": 1, "embed_dim": 8, "depths": [2, 2], "num_heads": [2, 2], "window_size": 4}
    config = transformers.SwinConfig(num_labels=3, **sizes | {"drop_path_rate": 0.0} | settings)
    return transformers.SwinForImageClassification(config)


def frozen_resnet():
    config = transformers.ResNetConfig(num_labels=3, embedding_size=8, hidden_sizes=[8, 16], depths=[1, 1])
    model = transformers.ResNetForImageClassification(config)
    model.resnet.requires_grad_(False)
    return model


def mixtral():
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_attention_heads": 4, "num_key_value_heads": 2}
    return transformers.MixtralForCausalLM(transformers.MixtralConfig(vocab_size=97, num_hidden_layers=1, **sizes))


def checkpointed():
    model = hf.build("llama", vocab_size=97, use_cache=False)
    model.gradient_checkpointing_enable({"use_reentrant": False})
    return model


# The case whose data and loss to use, and the model.
OTHERS = {
    "dora": (
        "llama",
        lambda: peft.get_peft_model(hf.build("llama", vocab_size=97), hf.lora_config("llama", use_dora=True)),
    ),
    "opt": ("llama", opt),
    "opt+lora": (
        "llama",
        lambda: peft.get_peft_model(opt(), peft.LoraConfig(target_modules="all-linear", init_lora_weights=False)),
    ),
    "checkpointed": ("llama", checkpointed),
    "mixtral": ("llama", mixtral),
    "swin": ("vit", swin),
    "frozen-resnet": ("vit", frozen_resnet),
}


@pytest.mark.filterwarnings("ignore:.*gradient_checkpointing_enable")
@pytest.mark.parametrize("other", OTHERS)
def test_other_architectures(other):
    like, model = OTHERS[other]
    task = replace(private_task(like), model=model)
    (error, paths), (fallback_error, fallback_paths) = step_error(task), step_error(without_graph(task))
    assert max(error, fallback_error) < 2e-5
    if other == "mixtral":  # the data decide the order of an expert's tokens
        assert BATCHED not in paths | fallback_paths
    else:
        assert LOOP not in paths
        assert fallback_paths == {BATCHED}


def with_autocast(task):
    def losses(model, batch):
        with torch.autocast("cpu", torch.bfloat16):
            return task.example_losses(model, batch)

    return replace(task, loss=lambda model, batch: losses(model, batch).mean(), example_losses=losses)


@pytest.mark.parametrize(
    "task",
    [
        lambda: private_task("vit", hidden_dropout_prob=0.1, attention_probs_dropout_prob=0.1),
        lambda: private_task("t5", dropout_rate=0.1),
        lambda: replace(private_task("vit"), model=lambda: swin(drop_path_rate=0.5)),
        lambda: with_autocast(private_task("gpt2")),
    ],
    ids=["vit-dropout", "t5-dropout", "swin-drop-path", "autocast"],
)
def test_randomness_and_rounding_do_not_prevent_batching(task):
    assert step_error(without_graph(task()))[1] == {BATCHED}


@cache
def launched(layout, cases):
    return dict(zip(cases, zip(*launch(compare_all, layout.num_ranks, cases), strict=True), strict=True))


def check_ranks(name, layout, declared=True):
    alike = [case for case in CASES if case[1] == layout]
    start = alike.index((name, layout, declared)) // CASES_PER_LAUNCH * CASES_PER_LAUNCH
    results = launched(layout, tuple(alike[start : start + CASES_PER_LAUNCH]))
    for error, at_once in results[name, layout, declared]:
        assert error < tolerance(name)
        assert at_once == AT_ONCE


@pytest.mark.parametrize("name", hf.NAMES)
def test_fsdp(name):
    check_ranks(name, FSDP)


@pytest.mark.parametrize("name", hf.NAMES)
def test_tensor_parallel(name):
    check_ranks(name, TP)


@pytest.mark.parametrize("case", CASES[2 * len(hf.NAMES) :], ids=lambda case: "-".join(map(str, case)))
def test_further_layouts_and_losses(case):
    check_ranks(*case)


def test_bart_is_not_batched_if_fsdp_gathers_it_in_float16():
    cases = [("bart", FSDP, True, {"precision": precision}) for precision in ("fp16", "bf16")]
    for (error, in_float16), (_, in_bfloat16) in launch(compare_all, FSDP.num_ranks, cases):
        assert (in_float16, in_bfloat16) == (1, AT_ONCE)
        assert error < 0.01
