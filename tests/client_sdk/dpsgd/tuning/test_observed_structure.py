"""The rehearsal finds the head and the first layer from what the loss computes, in any order of declaration."""

from dataclasses import replace

import foedus
import pytest
import torch
from foedus.algorithms.tuning.run_structure import choose_structure
from foedus.client_sdk.task import TrainingJob
from foedus.client_sdk.training.algorithm.structure import read_structure
from foedus.errors import ConfigError
from foedus.models.structure import UNCLEAR, count_group_values, find_structure
from foedus.simulations.virtual.fleet import INSTANT_FLEET
from plain_runs import plain_plan
from torch import nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint
from torch.utils.data import TensorDataset

PLAN = plain_plan(name="toy", task="toy", rounds=4, privacy={"target_epsilon": 8.0})
JOB = TrainingJob(run="r", round=1, site="s", seed=0, training=PLAN.training, privacy=PLAN.privacy, rounds=4)
FEATURES = torch.randn(300, 4, generator=torch.Generator().manual_seed(0))
LABELS = FEATURES.argmax(1)


class Network(nn.Module):
    """Declares its head before its trunk, and layers that most forward passes leave out."""

    def __init__(self, compute):
        super().__init__()
        self.compute = compute
        self.temperature = nn.Parameter(torch.ones(()))
        self.head, self.trunk = nn.Linear(8, 4), nn.Linear(4, 8)
        self.attention = nn.MultiheadAttention(4, 1, batch_first=True)
        self.convolution, self.embedding = nn.Conv1d(8, 4, 1), nn.Embedding(4, 8)
        self.spare = nn.Linear(8, 4)
        nn.init.zeros_(self.head.weight)

    def forward(self, x):
        return self.compute(self, x)


def plain(model, x):
    return model.head(model.trunk(x).relu())


def cross_entropy(model, batch):
    return functional.cross_entropy(model(batch[0]), batch[1])


def make_task(model=lambda: Network(plain), loss=cross_entropy, **options):
    return foedus.TorchTask(
        name="toy", model=model, loss=loss, train_data=lambda: TensorDataset(FEATURES, LABELS), **options
    )


def observe(task):
    return find_structure(task.layout().with_structure(read_structure(task, JOB)))


FORWARDS = {
    "unused layers": (plain, "head"),
    "unused output": (lambda m, x: (plain(m, x), m.spare(m.trunk(x)))[0], "head"),
    "logged features": (lambda m, x: (plain(m, x), torch.no_grad()(m.trunk)(x))[0], "head"),
    "temperature": (lambda m, x: plain(m, x) / m.temperature, "head"),
    "two calls": (lambda m, x: plain(m, x) + plain(m, -x), "head"),
    "skip connection": (lambda m, x: m.head(hidden := m.trunk(x)) + hidden[:, :4], "head"),
    "in place on a view": (lambda m, x: plain(m, x[:, None]).mul_(2)[:, 0], "head"),
    "attention": (lambda m, x: plain(m, m.attention(*[x[:, None]] * 3)[0][:, 0]), "head"),
    "checkpointed head": (lambda m, x: checkpoint(m.head, m.trunk(x), use_reentrant=True), "head"),
    "two heads": (lambda m, x: plain(m, x) + m.spare(m.trunk(x)), None),
    "convolution": (lambda m, x: m.convolution(m.trunk(x)[..., None])[..., 0], "convolution"),
    "segmentation": (lambda m, x: m.convolution(m.trunk(x)[..., None].expand(-1, -1, 3)).mean(2), None),
    "tied embedding": (lambda m, x: m.trunk(x) @ m.embedding.weight.T, None),
    "functional head": (lambda m, x: functional.linear(m.trunk(x), m.spare.weight, m.spare.bias), None),
}


@pytest.mark.parametrize("case", FORWARDS)
def test_head_is_the_only_last_layer(case):
    compute, head = FORWARDS[case]
    structure = observe(make_task(lambda: Network(compute)))
    assert (structure.head and structure.head.path, structure.first.path) == (head, "trunk")
    assert structure.is_observed


def test_ordinary_model_with_weight_penalty_keeps_the_guessed_structure():
    def penalised(model, batch):
        return cross_entropy(model, batch) + 1e-3 * sum(one.square().sum() for one in model.parameters())

    task = make_task(lambda: nn.Sequential(nn.Linear(4, 8), nn.LayerNorm(8), nn.Linear(8, 4)), penalised)
    assert observe(task) == replace(find_structure(task.layout()), is_observed=True)


class XavierLinear(nn.Linear):
    def reset_parameters(self):
        nn.init.xavier_uniform_(self.weight)
        nn.init.zeros_(self.bias)


@pytest.mark.parametrize("declared", [None, "2"])
def test_subclass_of_linear_can_be_the_head(declared):
    task = make_task(lambda: nn.Sequential(XavierLinear(4, 8), nn.ReLU(), XavierLinear(8, 4)), head=declared)
    structure = observe(task)
    assert structure.head.path == "2"
    assert structure.first is None  # it cannot be centred


def score_positions(model, batch):
    """Extractive question answering: a softmax over the positions."""
    return functional.cross_entropy(model(batch[0][..., None])[..., 0], batch[1])


def compare_scores(model, batch):
    """A reward model, which prefers one of two inputs."""
    return -functional.logsigmoid(model(batch[0][:, :1]) - model(batch[0][:, 1:2])).mean()


def forecast(model, batch):
    """The errors of two positions have opposite signs for many examples, but not for all."""
    return functional.l1_loss(model(batch[0][:, :2, None])[..., 0], batch[0][:, 2:] - 0.5)


def build_scorer():
    return nn.Sequential(nn.Linear(1, 8), nn.Tanh(), nn.Linear(8, 1))


@pytest.mark.parametrize("declared", [None, "2"])
@pytest.mark.parametrize(("loss", "has_head"), [(score_positions, False), (compare_scores, False), (forecast, True)])
def test_layer_whose_bias_the_loss_ignores_is_no_head(loss, has_head, declared):
    structure = observe(make_task(build_scorer, loss, head=declared))
    assert (structure.head is not None, structure.first.path) == (has_head, "0")


@pytest.mark.slow
def test_scores_of_positions_stay_moderate():
    task = make_task(build_scorer, score_positions)
    features = torch.randn(2000, 4, generator=torch.Generator().manual_seed(1))
    parts = dict(zip("abc", features[:1500].split([700, 500, 300]), strict=True))
    tasks = {site: replace(task, train_data=lambda x=x: TensorDataset(x, x.argmax(1))) for site, x in parts.items()}
    module = task.load_module(foedus.simulate(tasks, {"name": "toy", "task": "toy"}).model)
    scores = module(features[1500:, :, None])[..., 0]
    assert scores.abs().max() < 1000
    assert (scores.argmax(1) == features[1500:].argmax(1)).float().mean() > 0.95


def test_heads_that_the_label_selects_are_unclear():
    def routed(model, batch):
        head = model.spare if batch[1][0] else model.head
        return functional.cross_entropy(head(model.trunk(batch[0])), batch[1])

    assert observe(make_task(loss=routed)).head is None


@pytest.mark.parametrize(("weight", "head"), [(1.0, "head"), (0.05, None)])
def test_output_that_every_example_trains_is_the_head_unless_it_is_minor(weight, head):
    def partly_masked(model, batch):
        others = functional.cross_entropy(model.spare(model.trunk(batch[0])), batch[1], reduction="none")
        return weight * cross_entropy(model, batch) + others[batch[1] > 0].mean()

    structure = observe(make_task(loss=partly_masked))
    assert (structure.head and structure.head.path) == head


def test_task_declares_one_of_two_heads():
    assert observe(make_task(lambda: Network(FORWARDS["two heads"][0]), head="head")).head.path == "head"


@pytest.mark.parametrize("path", ["haed", "convolution", "attention.out_proj"])
def test_invalid_head_is_refused_with_the_valid_paths(path):
    with pytest.raises(ConfigError, match=path) as caught:
        observe(make_task(head=path))
    assert "'head', 'trunk', 'spare'" in caught.value.hint


class Adapted(nn.Module):
    def __init__(self):
        super().__init__()
        self.base = nn.Linear(4, 4).requires_grad_(False)
        self.down, self.up = nn.Parameter(torch.randn(2, 4)), nn.Parameter(torch.zeros(4, 2))

    def forward(self, x):
        return self.base(x) + x @ self.down.T @ self.up.T


def test_lora_does_not_depend_on_names():
    def build():
        model = nn.Sequential(nn.Linear(4, 8).requires_grad_(False))
        model.add_module("gut_flora", nn.Linear(8, 4, bias=False))
        return model

    assert observe(make_task(Adapted)).is_lora_only
    assert not observe(make_task(build)).is_lora_only


@pytest.mark.slow
def test_peft_head_is_the_trainable_copy():
    peft = pytest.importorskip("peft")

    def build(**options):
        return lambda: peft.get_peft_model(Network(plain), peft.LoraConfig(r=8, target_modules=["trunk"], **options))

    with_head = make_task(build(modules_to_save=["head"]))
    assert observe(with_head).head.path == "base_model.model.head.modules_to_save.default"
    assert observe(replace(with_head, head="base_model.model.head")) == observe(with_head)
    assert observe(make_task(build())).is_lora_only


@pytest.mark.parametrize("text", ["head=1,first=1", "head=2,first=99", "head=1,first=3,lora", UNCLEAR, "nonsense"])
def test_any_structure_from_a_server_partitions_the_tensors(text):
    layout = make_task().layout().with_structure(text)
    grouped = [name for names in find_structure(layout).groups.values() for name in names]
    assert sorted(grouped) == sorted(tensor.name for tensor in layout.tensors)
    assert sum(count_group_values(layout)) == layout.num_trainable


@pytest.mark.parametrize(
    ("reports", "chosen"),
    [(["b", "a", "a"], "a"), (["a", "b"], UNCLEAR), (["a", "", ""], UNCLEAR), (["", ""], "")],
)
def test_one_site_cannot_choose_the_structure(reports, chosen):
    assert choose_structure(reports) == chosen


@pytest.mark.slow
@pytest.mark.parametrize(
    "keys", [{}, {"fleet": INSTANT_FLEET}, {"coordinator": "gossip"}], ids=["plain", "fleet", "gossip"]
)
def test_simulation_learns_with_an_unused_last_layer(keys):
    task = make_task(example_losses=lambda m, batch: functional.cross_entropy(m(batch[0]), batch[1], reduction="none"))
    privacy = {"target_epsilon": 8.0}
    history = foedus.simulate(dict.fromkeys("abcd", task), rounds=4, aggregator="robust", privacy=privacy, **keys)
    assert (task.load_module(history.model)(FEATURES).argmax(1) == LABELS).float().mean() > 0.8
