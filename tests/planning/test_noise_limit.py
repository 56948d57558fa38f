"""The noise limit refuses no documented study that learns, and its estimate agrees with the accountant."""

import math
import re

import foedus
import numpy as np
import pytest
import torch
from click.testing import CliRunner
from foedus.algorithms.private_training.selection import select_private_training
from foedus.models.layout import Layout, Role, TensorSpec
from foedus.models.modelfile import write_model
from foedus.plan import Plan
from foedus.planning.noise_limit import check_noise, measure_model
from foedus.planning.resolver import resolve
from foedus.researcher.commands.plan import plan as plan_command
from reviewed_sites import make_task

pytestmark = pytest.mark.usefixtures("noise_limit")


def build_layout(shapes, frozen=0):
    tensors = [TensorSpec("base", (frozen,), "float32", Role.FROZEN)] if frozen else []
    return Layout((*tensors, *(TensorSpec(name, shape, "float32", Role.TRAINABLE) for name, shape in shapes.items())))


def list_layers(*weights):
    """Return the tensors of layers with these weights, each with a bias."""
    pairs = ({f"{index}.weight": shape, f"{index}.bias": shape[:1]} for index, shape in enumerate(weights))
    return {name: shape for pair in pairs for name, shape in pair.items()}


def mlp(*widths):
    return build_layout(list_layers(*zip(widths[1:], widths, strict=False)))


def list_adapters(depth, *shapes):
    return {f"{layer}.{index}.lora.weight": shape for layer in range(depth) for index, shape in enumerate(shapes)}


def deal(total, sites=5):
    return [round(total * share / sum(range(1, sites + 1))) for share in range(1, sites + 1)]


def check(layout, sizes, epsilon=8.0, **keys):
    keys["privacy"] = {"target_epsilon": epsilon, **keys.get("privacy", {})}
    plan = resolve(Plan.model_validate({"name": "p", "task": "t", **keys}), len(sizes), layout).plan
    return check_noise(plan, measure_model(layout), sizes)


_CHANNELS = [(8, 1), (8, 1), (16, 8), (16, 8), (32, 16), (48, 8), (8, 8), (16, 3), (3, 3)]
UNET = list_layers((32, 16, 1, 1, 1), *((*pair, 3, 3, 3) for pair in _CHANNELS))  # MONAI's, with 8, 16 and 32 channels
_BLOCKS = [
    shape
    for width in (32, 64, 128)
    for shape in ((2 * width, width, 3, 3), (2 * width, 2 * width, 3, 3), (2 * width, width, 1, 1), *[(2 * width,)] * 2)
]
NEW_RESNET = build_layout(list_layers((32, 1, 3, 3), (32,), *_BLOCKS, (10, 256)))
_STAGES = [(width, width, 3, 3) for width in (64, 128, 256, 512) for _ in range(4)]
RESNET_18 = build_layout(list_layers((64, 3, 7, 7), *_STAGES, (10, 512)))
SMOLLM2_LORA = list_adapters(30, (576, 8), (192, 8))
MINILM_LORA = build_layout(list_adapters(6, (384, 8), (384, 8)) | list_layers((20, 384)), 22_000_000)
HIPPOCAMPUS, HEART = [80, 39, 33, 18], [200, 170, 85, 30]
MEAN = {"aggregator": "mean"}

# The model, the sites' training records, ε and other keys. A size is the least favourable of those in its study.
LEARNING = {
    "readme example": (mlp(8, 2), deal(1050), 8, {}),
    "readme table, small": (mlp(200, 64, 32, 1), deal(510), 8, {}),
    "readme table, large": (mlp(200, 64, 32, 1), deal(3300), 1, {}),
    "intensive care": (build_layout(list_layers((96, 68), (96, 32), (1, 36))), [691] * 4, 8, {}),
    "quickstart and torch template": (mlp(20, 32, 3), [960, 640, 400, 240], 8, {}),
    "worked study": (mlp(11, 16, 2), HEART, 8, {}),
    "images template": (build_layout(list_layers((3, 512)), 11_000_000), [160, 104, 80, 56], 8, {}),
    "huggingface template": (MINILM_LORA, [150, 120, 90, 72], 8, {}),
    "heart demos": (mlp(13, 2), HEART, 2, {}),
    "notes demo": (MINILM_LORA, deal(1201), 2, {}),
    "hundred demo": (MINILM_LORA, [45] * 100, 8, {}),
    "digits-cnn": (build_layout(list_layers((16, 1, 3, 3), (10, 144))), deal(1400), 2, MEAN),
    "cancer-mlp": (mlp(30, 16, 2), deal(400), 2, MEAN),
    "ordinary programs": (mlp(1000, 128, 128, 10), [600, 400, 250, 150], 8, {}),
    "fashion-mnist": (mlp(196, 32, 10), deal(1600, 4), 2, {}),
    "shared noise, local": (mlp(64, 10), deal(1400, 10), 1, MEAN),
    "shared noise": (mlp(64, 10), deal(1400, 10), 1, {"privacy": {"noise": "shared"}}),
    "all of a new resnet": (NEW_RESNET, [320, 260, 220, 120], 8, {"privacy": {"layers": "all"}}),
    "all of resnet-18": (RESNET_18, [2400], 8, {"privacy": {"layers": "all"}}),
    "distilgpt2": (build_layout(list_adapters(6, (8, 768), (2304, 8)), 82_000_000), deal(1201), 8, {}),
    "smollm2": (build_layout(SMOLLM2_LORA, 135_000_000), [400, 280, 80], 8, {"training": {"batch_size": 16}}),
    "smollm2 with a head": (build_layout(SMOLLM2_LORA | {"score.weight": (5, 576)}, 135_000_000), deal(500), 8, {}),
}
TINY_BATCHES = {"rounds": 2, "privacy": {"unit": "example"}, "training": {"steps": 1, "batch_size": 4}}
DROWNED = {
    "hippocampus": (build_layout(UNET), HIPPOCAMPUS, 8, {}),
    "hippocampus, mean": (build_layout(UNET), HIPPOCAMPUS, 8, MEAN),
    "hippocampus, gossip": (build_layout(UNET), HIPPOCAMPUS, 8, {"coordinator": "gossip"}),
    "hippocampus, asynchronous": (build_layout(UNET), HIPPOCAMPUS, 8, {"coordinator": "asynchronous"}),
    "hippocampus, a frozen stem": (build_layout(UNET | list_layers((3, 8)), 500), HIPPOCAMPUS, 8, {}),
    "a new decoder": (build_layout(UNET, 11_000_000), HIPPOCAMPUS, 8, {}),
    "a linear model": (mlp(64, 10), deal(40, 4), 8, {}),
    "a small survival study at ε = 1": (mlp(60, 64, 32, 2), deal(660), 1, {}),
    "all of resnet-18": (RESNET_18, deal(600), 8, {"privacy": {"layers": "all"}}),
    "tiny batches": (mlp(64, 32, 10), deal(100_000), 8, TINY_BATCHES),
}


@pytest.mark.parametrize("study", LEARNING)
def test_a_study_that_learns_is_within_the_limit(study):
    layout, sizes, epsilon, keys = LEARNING[study]
    assert check(layout, sizes, epsilon, **keys) is None


@pytest.mark.parametrize("study", DROWNED)
def test_a_drowned_study_is_told_what_can_work(study):
    layout, sizes, epsilon, keys = DROWNED[study]
    text = check(layout, sizes, epsilon, **keys).text
    for fix in ("requires_grad_(False)", 'privacy = "none"', 'max_epsilon = "none"', "ignore_noise_limit = true"):
        assert fix in text


def test_the_stated_number_of_records_is_enough():
    layout = build_layout(UNET)
    needed = int(re.search(r"at least (\d+)", check(layout, HIPPOCAMPUS).text)[1])
    assert check(layout, deal(needed + 4, 4)) is None
    assert check(layout, deal(0.85 * needed, 4))
    assert "raise training.batch_size" in check(mlp(512, 512, 10), [1000] * 4, 0.01, **TINY_BATCHES).text


def test_a_large_site_makes_up_for_small_ones_and_an_unknown_size_refuses_nothing():
    assert check(build_layout(UNET), [10, 10, 10, 1000]) is None
    assert check(build_layout(UNET), [10, 10, 10, 0]) is None


@pytest.mark.parametrize(
    "keys",
    [
        {},
        {"privacy": {"target_epsilon": 2.0}, "training": {"steps": 20, "batch_size": 64}, "rounds": 10},
        {"privacy": {"unit": "example", "noise_multiplier": 1.3}, "training": {"epochs": 2}, "rounds": 5},
    ],
    ids=["automatic", "small batches", "noise multiplier"],
)
def test_the_estimate_is_the_noise_that_calibrated_sites_add(keys):
    sizes, rng = (100, 400, 1500), np.random.default_rng(0)
    plan = resolve(Plan.model_validate({"name": "p", "task": "t", **keys}), 3, mlp(8, 2)).plan
    method, means = select_private_training(plan), []
    for size in sizes:
        terms = method.calibrate(size, plan.rounds)
        shape = (terms.steps * method.num_training_rounds, 4000)
        means.append(rng.normal(0, terms.noise_multiplier / terms.batch_size, shape).mean(0))
    measured = np.average(means, 0, [1 / one.std() for one in means]).std()
    assert method.estimate_noise(sizes) == pytest.approx(measured, rel=0.15)


def make_wide_task(seed=0):
    return make_task(seed, 30, model=lambda: torch.nn.Sequential(torch.nn.Linear(8, 500), torch.nn.Linear(500, 2)))


def test_a_simulation_warns_and_trains():
    tasks = {f"site-{seed}": make_wide_task(seed) for seed in range(3)}
    history = foedus.simulate(tasks, {"rounds": 2, "evaluation": {"every": 0}})
    (warning,) = (notice for notice in history.notices if notice.code == "noise_limit")
    assert (warning.level, len(history.rounds)) == ("warning", 2)
    assert "about 60 records" in warning.text  # they are people, with two records each


def test_plan_check_states_the_records_that_a_model_needs(tmp_path):
    write_model(tmp_path / "model", make_wide_task().initial(0))
    (tmp_path / "plan.toml").write_text('name = "p"\ntask = "risk"\nmodel = "model"\n')
    output = CliRunner().invoke(plan_command, ["check", str(tmp_path / "plan.toml"), "--sites", "4"]).output
    dimension = sum(map(math.sqrt, (4000, 500, 1000, 2)))
    expected = 8 * 1.25 * 0.6 * math.sqrt(4 * dimension)  # one Gaussian release at ε = 8 has σ = 0.6
    assert expected * 0.97 <= int(re.search(r"at\s+least\s+(\d+)\s+training", output)[1]) <= expected * 1.2
