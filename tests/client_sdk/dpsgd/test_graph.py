"""In a graph, each example gets the gradient that it gets alone, whatever else is in its pass."""

import random
from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch
from foedus import PooledMetrics, TorchTask
from foedus.client_sdk.data.people.identifiers import group_by_person
from foedus.client_sdk.dpsgd.gradients.fallback import watch_loops
from foedus.client_sdk.dpsgd.loading.sampling import LOOP, micro_batches
from foedus.client_sdk.dpsgd.loss.losses import Losses
from foedus.client_sdk.dpsgd.passes.meter import MemoryMeter
from foedus.client_sdk.dpsgd.paths.clipper import GraphClipper, SingleExampleClipper
from foedus.client_sdk.dpsgd.step import DpSgd
from foedus.client_sdk.dpsgd.tracing.randomness import ExampleRandomness
from foedus.client_sdk.task import DpSgdParameters
from foedus.client_sdk.tasks.torch_evaluation import Evaluator, SeparateEvaluation
from foedus.client_sdk.training.loading import CPU, Batches
from foedus.client_sdk.training.rng import isolated_randomness
from foedus.plan import ExamplePrivacy
from observed_passes import find_plan, observe_passes
from torch import nn
from torch.nn import functional as F  # noqa: N812
from torch.nn.utils.rnn import pack_padded_sequence
from torch.utils.checkpoint import checkpoint
from torch.utils.data import default_collate

COUNT, CLIP = 9, 0.7
WEIGHTS = torch.tensor([1.0, 2.0, 9.0])


class Network(nn.Module):
    def __init__(self, layer=nn.Identity):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.layer, self.head = nn.Linear(4, 4), layer(), nn.Linear(4, 3)
        self.register_buffer("mean", torch.zeros(4))
        self.register_buffer("variance", torch.ones(4))

    def forward(self, x, change=None):
        return self.head((change or self.layer)(self.first(x)).tanh().mean(1))


def draw_records():
    inputs = torch.randn(COUNT, 5, 4, generator=torch.Generator().manual_seed(1))
    return [(x, index % 3) for index, x in enumerate(inputs)]


def sum_clipped(model, loss, clipper=GraphClipper, records=None, at_once=None, people=None):
    records = records or draw_records()
    units = len(people or records)
    terms = DpSgdParameters(ExamplePrivacy(noise_multiplier=1.0, clip_norm=CLIP), units, units, 1, 1.0)
    data = Batches(records, units, default_collate, CPU)
    step = DpSgd(model, data, lambda m, batch: loss(m, *batch), None, terms, clipper(model), at_once, people=people)
    return torch.cat([value.flatten() for value in step.sum_first_step().values()])


def compare_with_loop(model, loss, **options):
    """Compare with random slots, and then with all examples in one pass. Return the passes of the latter."""
    expected = sum_clipped(model, loss, SingleExampleClipper, **options)
    assert expected.norm() > 0.05
    for collisions in (True, False):
        with observe_passes(collisions=collisions) as passes:
            torch.testing.assert_close(sum_clipped(model, loss, **options), expected, atol=1e-5, rtol=0)
    return passes


def plain(model, x, y, *_others):
    return F.cross_entropy(model(x), y)


def with_hidden(change):
    return lambda model, x, y: F.cross_entropy(model(x, partial(change, model)), y)


def with_term(term):
    return lambda model, x, y: plain(model, x, y) + term(model(x), y)


def catch_everything(model, x, y):
    try:
        return F.cross_entropy(model(x), y + 1)  # the last class is out of range
    except BaseException:  # noqa: BLE001
        return model(x).square().mean()


def raise_by_chance(model, x, y):
    assert F.dropout(x)[0, 0, 0] != 0
    return plain(model, F.dropout(x), y)


def fill_new_tensor(_model, hidden):
    filled = torch.zeros(hidden.shape)
    filled[:, 1:] = hidden[:, :-1]
    filled[filled < 0] = 0.1
    return filled


def update_statistics(model, hidden):
    F.batch_norm(hidden[0], model.mean, model.variance, training=True)
    return hidden + 9 * model.mean


class Reversal(torch.autograd.Function):
    @staticmethod
    def forward(ctx, values):
        return values.view_as(values)

    @staticmethod
    def backward(ctx, grad):
        return -0.5 * grad


def remember_rare(model, x, y):
    if y == 2:
        model.mean += x[0, 0]
    return plain(model, x + model.mean, y)


# Each loss with the most passes that it may take.
MAPPED = {
    "mixes the batch": (with_hidden(lambda _, h: h + h.mean(0) + h.roll(1, 0)), 1),
    "hardest example": (lambda m, x, y: F.cross_entropy(m(x), y, reduction="none").max(), 1),
    "0 / 0": (with_term(lambda out, y: (out[:, 0] * (y == 1)).sum() / (y == 1).sum()), 1),
    "0 / 0 in place": (with_term(lambda out, y: (out[:, 0] * (y == 1)).sum().div_((y == 1).sum())), 1),
    "ignored label": (with_term(lambda out, y: F.cross_entropy(out, y, ignore_index=1, label_smoothing=0.1)), 1),
    "labels of a sequence": (with_hidden(lambda _, h: h * F.cross_entropy(h[0], torch.tensor([0, -100, 1, 1, 3]))), 1),
    "empty selection": (with_term(lambda out, y: out[y == 1].square().mean()), 3),
    "not finite": (lambda m, x, y: plain(m, x / y, y), 1),
    "class weights": (lambda m, x, y: F.cross_entropy(m(x), y, WEIGHTS), 1),
    "positive weights": (
        lambda m, x, y: F.binary_cross_entropy_with_logits(m(x), F.one_hot(y, 3).float(), pos_weight=WEIGHTS),
        1,
    ),
    "weight penalty": (lambda m, x, y: plain(m, x, y) + sum(p.flatten().square().sum() for p in m.parameters()), 1),
    "tied weight": (with_hidden(lambda m, h: h @ m.first.weight.T), 1),
    "new tensor": (with_hidden(fill_new_tensor), 1),
    "squeezed-logits": (lambda m, x, y: F.cross_entropy(m(x).squeeze(), y), 2),
    "squeeze": (lambda m, x, y: F.binary_cross_entropy_with_logits(m(x)[:, :1].squeeze(), y / 2), 2),
    "checkpoint": (lambda m, x, y: checkpoint(plain, m, x, y, use_reentrant=False), 1),
    "reversed gradient": (with_hidden(lambda _, h: Reversal.apply(h)), 1),
    "branch": (lambda m, x, y: plain(m, x, y) * [1, -1, 0.1][y.item()], 4),
    "caught error": (catch_everything, 4),
    "dropout": (with_hidden(lambda _, h: F.dropout1d(F.dropout(h, inplace=True))), 1),
    "noise": (with_hidden(lambda _, h: torch.distributions.Normal(h, 1).rsample() + torch.randn_like(h)), 1),
    "permutation": (with_hidden(lambda _, h: h[torch.randperm(len(h))][..., torch.randperm(4)]), 1),
    "random branch": (with_hidden(lambda _, h: F.dropout(h) if torch.rand([]) < 0.5 else -h), 3),
}
FAILING = {
    "label out of range": lambda m, x, y: plain(m, x, y - 1),
    "class out of range": lambda m, x, y: (m(x) - F.one_hot(y + 1, 3)).square().sum(),
    "row out of range": lambda m, x, y: plain(m, x + F.embedding(y + 1, 2 * m.head.weight), y),
    "negative index": lambda m, x, y: plain(m, x.index_fill(1, y - 1, 0.0), y),
    "index out of range": lambda m, x, y: plain(m, x.index_fill(1, 3 * y, 0.0), y),
    "probability out of range": lambda m, x, y: F.binary_cross_entropy(m(x)[:, 0].sigmoid(), y.float()),
    "raises by chance": raise_by_chance,
    "writes a buffer for one class": remember_rare,
    "random for one class": lambda m, x, y: plain(m, x * (random.random() if y else 1), y),
}
# Each loss with a part of the reason.
LOOPED = {
    "random": (with_hidden(lambda _, h: h * random.random()), "random"),
    "numpy": (with_hidden(lambda _, h: h * np.random.rand()), "numpy.random"),
    "poisson": (with_hidden(lambda _, h: h * torch.poisson(torch.ones(4))), "poisson"),
    "buffer": (with_hidden(lambda m, h: h + m.mean.add_(h.detach()[0, 0])), "buffer"),
    "statistics": (with_hidden(update_statistics), "statistics"),
    "logging": (with_term(lambda out, _: 0 * out.sum().item()), "item()"),
    "text": (lambda m, x, y: plain(m, x, y) * (-1) ** len(str(x)), "prints"),
}


@pytest.mark.parametrize("name", MAPPED)
def test_a_group_takes_few_passes_and_matches_the_loop(name):
    loss, most_passes = MAPPED[name]
    assert len(compare_with_loop(Network(), loss)) <= most_passes


@pytest.mark.parametrize("name", FAILING)
def test_an_example_that_leaves_its_group_changes_no_other(name):
    compare_with_loop(Network(), FAILING[name])


@pytest.mark.parametrize("name", LOOPED)
def test_the_loop_is_explained(name):
    loss, reason = LOOPED[name]
    assert {one.path for one in compare_with_loop(Network(), loss)} == {LOOP}
    data = Batches(draw_records(), 1, default_collate, CPU)
    path = find_plan(Network(), data, Losses(lambda model, batch: loss(model, *batch), None))
    assert (path.path, reason in path.reason) == (LOOP, True), path.reason


def run_packed(model, hidden):
    return model.layer(pack_padded_sequence(hidden, torch.tensor([3]), batch_first=True))[1].transpose(0, 1)


def run_cell(model, hidden):
    return model.layer(hidden[:, 1], model.layer(hidden[:, 0]))


CELL = with_hidden(lambda m, h: run_cell(m, h)[:, None])
RECURRENT = with_hidden(lambda m, h: m.layer(h)[0])
LAYERS = {
    "attention": (partial(nn.TransformerEncoderLayer, 4, 2, 8, batch_first=True), plain),
    "fused attention": (
        partial(nn.TransformerEncoderLayer, 4, 2, 8, dropout=0, batch_first=True),
        with_hidden(lambda m, h: m.layer(h, src_key_padding_mask=h[..., 0] > 0.5)),
    ),
    "spectral norm": (lambda: nn.utils.parametrizations.spectral_norm(nn.Conv1d(5, 5, 1)), plain),
    "lstm": (partial(nn.LSTM, 4, 2, 2, batch_first=True, bidirectional=True), RECURRENT),
    "gru with dropout": (partial(nn.GRU, 4, 4, 2, batch_first=True, dropout=0.3), RECURRENT),
    "long lstm": (partial(nn.LSTM, 4, 4, batch_first=True), with_hidden(lambda m, h: m.layer(h.repeat(1, 10, 1))[0])),
    "lstm cell": (partial(nn.LSTMCell, 4, 4), with_hidden(lambda m, h: torch.stack(run_cell(m, h), 1))),
    "gru cell": (partial(nn.GRUCell, 4, 4, bias=False), CELL),
    "tanh cell": (partial(nn.RNNCell, 4, 4), CELL),
    "relu cell": (partial(nn.RNNCell, 4, 4, nonlinearity="relu"), CELL),
    "packed gru": (partial(nn.GRU, 4, 4, bias=False), with_hidden(run_packed)),
}


@pytest.mark.parametrize("name", LAYERS)
def test_layers_take_one_pass(name):
    layer, loss = LAYERS[name]
    assert len(compare_with_loop(Network(layer), loss)) == 1


def embed(*arguments):
    return with_hidden(
        lambda m, h: h + m.layer((h[0].detach() > 0).sum(1).clamp(max=3).view(arguments[0]), *arguments[1:])
    )


JOINED = {
    "bag of a row": (partial(nn.EmbeddingBag, 4, 4), embed((1, 5))),
    "only bag": (partial(nn.EmbeddingBag, 4, 4, mode="sum"), embed(5, torch.tensor([0]))),
    "padded bags": (partial(nn.EmbeddingBag, 4, 4, padding_idx=-2), embed((5, 1))),
    "padded sum": (partial(nn.EmbeddingBag, 4, 4, mode="sum", padding_idx=1), embed((1, 5))),
    "batch norm": (partial(nn.BatchNorm1d, 5), plain),
    "triplet": (nn.Identity, with_hidden(lambda _, h: h * F.triplet_margin_loss(*h[0, :3, None], p=1, swap=True))),
}


@pytest.mark.parametrize("name", JOINED)
def test_common_layers_do_not_run_once_per_example(name):
    layer, loss = JOINED[name]
    with watch_loops() as looped:
        assert len(compare_with_loop(Network(layer), loss)) == 1
    assert not looped


def signs(x):
    return x[:, 0, :3].sign()


def list_classes(y):
    return torch.stack([y, torch.where(y > 0, 0, -1), -torch.ones_like(y)], 1)


LOSSES = {
    "binary_cross_entropy": lambda z, x, y: (z.sigmoid(), x[:, 0, :3].sigmoid()),
    "binary_cross_entropy_with_logits": lambda z, x, y: (z, x[:, 0, :3].sigmoid()),
    "cosine_embedding_loss": lambda z, x, y: (z, x[:, 0, :3], 2 * (y > 0) - 1),
    "cross_entropy": lambda z, x, y: (z, y),
    "gaussian_nll_loss": lambda z, x, y: (z, x[:, 0, :3], z.flip(1).exp()),
    "hinge_embedding_loss": lambda z, x, y: (z, signs(x)),
    "huber_loss": lambda z, x, y: (z, x[:, 0, :3]),
    "kl_div": lambda z, x, y: (z.log_softmax(1), x[:, 0, :3].softmax(1)),
    "l1_loss": lambda z, x, y: (z, x[:, 0, :3]),
    "linear_cross_entropy": lambda z, x, y: (z, torch.ones(3, 3).tril(), y),
    "margin_ranking_loss": lambda z, x, y: (z, z.flip(1), signs(x)),
    "mse_loss": lambda z, x, y: (z, x[:, 0, :3]),
    "multi_margin_loss": lambda z, x, y: (z, y),
    "multilabel_margin_loss": lambda z, x, y: (z, list_classes(y)),
    "multilabel_soft_margin_loss": lambda z, x, y: (z, signs(x).relu()),
    "nll_loss": lambda z, x, y: (z.log_softmax(1), y),
    "poisson_nll_loss": lambda z, x, y: (z, (3 * x[:, 0, :3].abs()).round(), True, True),
    "smooth_l1_loss": lambda z, x, y: (z, x[:, 0, :3]),
    "soft_margin_loss": lambda z, x, y: (z, signs(x)),
    "triplet_margin_loss": lambda z, x, y: (z, x[:, 0, :3], x[:, 1, :3]),
    "triplet_margin_with_distance_loss": lambda z, x, y: (z, x[:, 0, :3], x[:, 1, :3]),
}


@pytest.mark.filterwarnings("ignore:reduction")
@pytest.mark.parametrize("reduction", ["mean", "sum", "none"])
@pytest.mark.parametrize("name", [name for name in LOSSES if hasattr(F, name)])
def test_built_in_losses_do_not_run_once_per_example(name, reduction):
    def loss(model, x, y):
        return getattr(F, name)(*LOSSES[name](model(x), x, y), reduction=reduction).sum()

    with watch_loops() as looped:
        assert len(compare_with_loop(Network(), loss)) == 1
    assert not looped


@pytest.mark.parametrize("name", ["multi_margin_loss", "multilabel_margin_loss"])
def test_a_margin_target_out_of_range_stays_with_its_example(name):
    passes = compare_with_loop(Network(), lambda model, x, y: getattr(F, name)(*LOSSES[name](model(x), x, y + 1)))
    assert not passes[0].error


def test_other_bags_match_the_loop():
    compare_with_loop(Network(partial(nn.EmbeddingBag, 4, 4)), embed(5, torch.arange(5)))
    compare_with_loop(Network(partial(nn.EmbeddingBag, 4, 4, mode="max")), embed((1, 5)))


@pytest.mark.parametrize("name", ["class weights", "random branch"])
def test_people_match_the_loop(name):
    compare_with_loop(Network(), MAPPED[name][0], people=group_by_person([0, 1, 0, 2, 2, 2, 3, 0, 4]), at_once=4)


def test_strings_cost_time_only_if_the_loss_reads_them():
    records = [(*record, f"scan-{index % 2}") for index, record in enumerate(draw_records())]
    assert len(compare_with_loop(Network(nn.Dropout), plain, records=records)) == 1
    compare_with_loop(Network(), lambda m, x, y, names: plain(m, x, y) * (names[0] == "scan-1"), records=records)


def test_memory_follows_the_physical_batch_and_not_the_size_of_a_table():
    model, peaks = Network(partial(nn.Embedding, 20_000, 4)), []
    for at_once, num_passes in ((4, 8), (32, 1)):
        with MemoryMeter(CPU) as meter, observe_passes(collisions=False) as passes:
            records = (draw_records() * 4)[:32]
            sum_clipped(model, lambda m, x, y: m.head(x + m.layer(y)).sum(), records=records, at_once=at_once)
        assert [one.num_slots for one in passes] == [at_once] * num_passes
        peaks.append(meter.peak_bytes)
    assert peaks[1] < 1.2 * peaks[0]


def draw_from_torch_seed():
    return np.random.default_rng(torch.initial_seed()).random()


@pytest.mark.parametrize("draw", [random.random, partial(torch.rand, 2), draw_from_torch_seed])
def test_augmentation_does_not_depend_on_the_group(draw):
    class Augmented:
        def __getitem__(self, index):
            return torch.zeros(2) + draw() if index % 2 else torch.zeros(2)

    data = Batches(Augmented(), 1, default_collate, CPU)
    with isolated_randomness(0, CPU):
        (group,), singles = (list(micro_batches(data, np.arange(6), size, b"s", 0, stacked=True)) for size in (6, 1))
    assert torch.equal(group.batch, torch.stack([single.batch for single in singles]))
    assert group.seeds == [single.seed for single in singles]


def test_random_numbers_have_their_distributions_and_are_uncorrelated():
    draws = []
    for seed in (1, 2):
        with ExampleRandomness(torch.tensor([seed])):
            ones = torch.ones(100_000)
            draws += [(F.dropout(ones, 0.2) - 1) / 0.5, torch.randn(100_000), (torch.rand_like(ones) - 0.5) * 12**0.5]
            draws.append((ones.clone().bernoulli_(0.1) - 0.1) / 0.3)
    rows = torch.stack(draws + [draw.roll(lag) for draw in draws for lag in (1, 2)])
    assert rows.mean(1).abs().max() < 0.015
    assert (rows.cov() - torch.eye(len(rows))).abs().max() < 0.03


def test_replaced_layers_equal_those_of_pytorch():
    torch.manual_seed(0)
    query, key, value, mask = *torch.randn(3, 1, 4, 5, 6), torch.ones(5, 5).tril(-1).bool()
    lstm, inputs = nn.LSTM(6, 3, 2, bidirectional=True), query[0]

    def run(p):
        attend = partial(F.scaled_dot_product_attention, query, dropout_p=p)
        grouped = attend(key[:, :2], value[:, :2], is_causal=True, scale=0.2, enable_gqa=True)
        return attend(key, value, mask), attend(key, value, mask.float()), grouped, lstm(inputs)

    with ExampleRandomness(torch.tensor([1])):
        found = run(1e-12)
    torch.testing.assert_close(found, run(0.0))


def test_a_task_can_repeat_or_seed_its_draws():
    with isolated_randomness(0, CPU), ExampleRandomness(torch.tensor([1])):
        with torch.random.fork_rng(devices=[]):
            first = torch.rand(5)
        assert torch.equal(torch.rand(5), first)
        torch.manual_seed(7)
        assert torch.equal(torch.rand(5), torch.rand(5, generator=torch.Generator().manual_seed(7)))


@pytest.mark.parametrize("reentrant", [False, True])
def test_a_checkpoint_recomputes_the_same_dropout_mask(reentrant):
    ones = torch.ones(50, requires_grad=True)
    with ExampleRandomness(torch.tensor([1])):
        dropped = checkpoint(F.dropout, ones, use_reentrant=reentrant)
    dropped.sum().backward()
    assert torch.equal(ones.grad, dropped)


@pytest.mark.parametrize("metrics", [None, PooledMetrics("multiclass", 3)], ids=["loss", "pooled"])
@pytest.mark.parametrize("name", ["mixes the batch", "0 / 0", "label out of range", "writes a buffer for one class"])
def test_private_evaluation_matches_the_loop(name, metrics):
    loss = FAILING.get(name) or MAPPED[name][0]
    task = TorchTask(name="t", model=Network, loss=lambda m, b: loss(m, *b), train_data=list, metrics=metrics)
    evaluator, data = Evaluator.for_task(task), Batches(draw_records(), COUNT, default_collate, CPU)
    with observe_passes(collisions=False) as passes:
        found = list(evaluator.evaluate_separately(Network(), data))
    assert name != "mixes the batch" or (len(passes), passes.members) == (1, [*range(COUNT)])
    loop = SeparateEvaluation(evaluator, Network(), replace(data, batch_size=1), lambda *_: None)
    for own, expected in zip(found, map(loop.evaluate, range(COUNT)), strict=True):
        assert type(own) is type(expected)
        assert dict(own) == pytest.approx(dict(expected), abs=1e-5, nan_ok=True)


def test_private_evaluation_keeps_the_outputs_of_only_one_pass():
    def loss(model, batch):
        return F.cross_entropy(model(batch[0]).repeat(1, 20_000), batch[1])

    evaluator, peaks = Evaluator.for_task(TorchTask(name="t", model=Network, loss=loss, train_data=list)), []
    for copies in (1, 8):
        with MemoryMeter(CPU) as meter, observe_passes(collisions=False) as passes:
            list(evaluator.evaluate_separately(Network(), Batches(draw_records() * copies, 2, default_collate, CPU)))
        assert passes.members == list(range(COUNT * copies))
        peaks.append(meter.peak_bytes)
    assert peaks[1] < 1.2 * peaks[0]
