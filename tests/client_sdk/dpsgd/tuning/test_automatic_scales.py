"""Raw columns, small targets and heads without a bias under the default plan, and the programs that must stay."""

import copy
from dataclasses import replace

import dp_accounting
import foedus
import numpy as np
import pytest
import torch
from foedus.algorithms.private_training.selection import select_private_training
from foedus.algorithms.scaling.histograms import encode_rows
from foedus.algorithms.scaling.measuring_round import HISTOGRAMS
from foedus.algorithms.tuning.algorithm import NOISE, SETTINGS, STATISTICS, count_settings
from foedus.algorithms.tuning.direction import Tuning, precondition
from foedus.algorithms.tuning.recipe import GroupSettings, divide_sensitivity
from foedus.algorithms.tuning.run_structure import with_structure
from foedus.algorithms.tuning.scaling import estimate_spreads
from foedus.client_sdk.agent.diagnostics.example_trial import FindFaults
from foedus.client_sdk.dpsgd.tuning.centring import centre_layers
from foedus.client_sdk.trainer.call import NO_CONTROL
from foedus.client_sdk.training.algorithm.runner import train_model
from foedus.client_sdk.training.algorithm.structure import poll_structure
from foedus.client_sdk.training.conversion import module_to_model
from foedus.errors import ConfigError
from foedus.models.modelfile import ModelFile
from foedus.models.structure import find_structure
from foedus.plan import Plan
from foedus.planning.resolver import resolve
from foedus.simulations.inprocess.cohort import make_job
from foedus.simulations.inprocess.executors import SynchronousExecutor
from replay import record_round
from sklearn.datasets import load_digits
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import log_loss, r2_score
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

GENERATOR = torch.Generator().manual_seed(0)
HIDDEN, ERRORS = torch.randn(6000, 4, generator=GENERATOR), torch.randn(6000, 2, generator=GENERATOR)
CENTRES, SCALES = torch.tensor([7.4, 30_000, 0.02, 62]), torch.tensor([0.08, 9000, 0.005, 15])
RAW = CENTRES + SCALES * HIDDEN
SCORES = HIDDEN @ torch.tensor([1.5, 0.5, -1.2, 0.4])
LABELS = torch.bernoulli(torch.sigmoid(SCORES - 1), generator=GENERATOR)[:, None]
UNIT_TARGETS = SCORES[:, None] / 2 + 0.3 * ERRORS[:, :1]
DENSITIES = 0.9 + 0.012 * UNIT_TARGETS
SITES, NEW = {"large": slice(0, 700), "middle": slice(700, 1100), "small": slice(1100, 1300)}, slice(1300, None)


def network(inputs=4, outputs=1, *, bias=True):
    return nn.Sequential(nn.Linear(inputs, 16), nn.ReLU(), nn.Linear(16, outputs, bias=bias))


def classify(model, batch):
    return functional.binary_cross_entropy_with_logits(model(batch[0]), batch[1])


def regress(model, batch):
    return functional.mse_loss(model(batch[0]), batch[1])


def make_tasks(model=network, loss=classify, inputs=RAW, targets=LABELS, sites=SITES):
    def make(rows):
        data = TensorDataset(inputs[rows], targets[rows])
        return foedus.TorchTask(
            name="a", model=model, loss=loss, train_data=lambda: data, person=False, public_preprocessing=True
        )

    return {site: make(rows) for site, rows in sites.items()}


def resolve_plan(tasks, **keys):
    plan = resolve(Plan(name="a", task="a", **keys), 3, tasks["large"].layout()).plan
    return with_structure(plan, poll_structure(plan, {"large": tasks["large"]}, "a"))


def measure(tasks, initial=None):
    """Return the module before and after round 1."""
    task = tasks["large"]
    executor = SynchronousExecutor(resolve_plan(tasks), tasks, initial := initial or task.initial(0))
    executor.aggregate(1, executor.train(1))
    return task.load_module(initial), task.load_module(executor.model)


def predict(tasks, build, inputs, **keys):
    """Train with the default plan, and predict with a new module of the user's class."""
    module, history = build(), foedus.simulate(tasks, {"name": "a", "task": "a"} | keys)
    module.load_state_dict(tasks["large"].load_module(history.model).state_dict(), strict=True)
    return module(inputs[NEW]).detach()


def check_risks(logits):
    pooled = LogisticRegression().fit(HIDDEN[:1300], LABELS[:1300, 0]).predict_proba(HIDDEN[NEW])
    assert log_loss(LABELS[NEW], logits.sigmoid()) < log_loss(LABELS[NEW], pooled) + 0.04


class Skip(nn.Module):
    def __init__(self):
        super().__init__()
        self.hidden, self.head = nn.Linear(4, 16), nn.Linear(20, 1)

    def forward(self, inputs):
        return self.head(torch.cat([self.hidden(inputs).relu(), (inputs - CENTRES) / SCALES], 1))


class WithCodes(nn.Module):
    def __init__(self):
        super().__init__()
        self.codes, self.layers = nn.Embedding(2, 3), network(7)

    def forward(self, inputs):
        return self.layers(torch.cat([inputs, self.codes((inputs[:, 3] > 62).long())], 1))


class Tied(nn.Module):
    def __init__(self):
        super().__init__()
        self.encoder, self.head = nn.Linear(4, 16), nn.Linear(4, 1)

    def forward(self, inputs):
        return self.head(self.encoder(inputs).tanh() @ self.encoder.weight)


def pretrain(inputs=RAW, targets=LABELS, loss=classify):
    with torch.random.fork_rng():
        torch.manual_seed(0)
        model = network(inputs.shape[1])
    optimizer = torch.optim.Adam(model.parameters(), 3e-3)
    for _ in range(300):
        optimizer.zero_grad()
        loss(model, (inputs[-500:], targets[-500:])).backward()
        optimizer.step()
    return model


def frozen():
    return nn.Sequential(nn.Linear(4, 4).requires_grad_(False), network())


def draw_sparse():
    return functional.one_hot((HIDDEN[:, 0].abs() * 8).long().clamp(max=19)).float()


def draw_payments():
    return torch.where(ERRORS[:, :1] > 2.4, 100, HIDDEN[:, 3:])  # the noise hides the few large ones


def draw_images():
    return torch.tensor(load_digits().images[:, None] / 16, dtype=torch.float32)


def standardize(columns):
    return (columns - columns.mean(0)) / columns.std(0)


def convolutional():
    return nn.Sequential(nn.Conv2d(1, 2, 3), nn.ReLU(), nn.Flatten(), network(72))


UNCHANGED = {
    "standardised": lambda: {"inputs": HIDDEN},
    "standardised flags": lambda: {"inputs": standardize(torch.cat([HIDDEN[:, :2], HIDDEN[:, 2:] > 2.3], 1))},
    "standardised costs": lambda: {"inputs": standardize(torch.cat([HIDDEN[:, :3], (2 * HIDDEN[:, 3:]).exp()], 1))},
    "standardised payments": lambda: {"inputs": standardize(torch.cat([HIDDEN[:, :3], draw_payments()], 1))},
    "one-hot": lambda: {"model": lambda: network(20), "inputs": draw_sparse()},
    "wide": lambda: {"model": lambda: network(300), "inputs": 10 * draw_sparse().repeat(1, 15)},
    "flat images": lambda: {"model": lambda: nn.Sequential(nn.Flatten(), network(64)), "inputs": draw_images()},
    "convolution": lambda: {"model": convolutional, "inputs": 255 * draw_images()},
    "no bias": lambda: {"model": lambda: nn.Sequential(nn.Linear(4, 4, bias=False), network())},
    "frozen": lambda: {"model": frozen},
    "tied": lambda: {"model": Tied},
    "pretrained": lambda: {"model": lambda trained=pretrain(): copy.deepcopy(trained)},  # noqa: B008
    "penalty": lambda: {"loss": lambda model, batch: classify(model, batch) + 0.01 * model[0].weight.square().sum()},
    "unit targets": lambda: {"loss": regress, "inputs": HIDDEN, "targets": UNIT_TARGETS},
    "loss rescales": lambda: {
        "loss": lambda model, batch: functional.mse_loss(0.9 + 0.012 * model(batch[0]), batch[1]),
        "inputs": HIDDEN,
        "targets": DENSITIES,
    },
    "one large target": lambda: {
        "model": lambda: network(4, 2),
        "loss": regress,
        "inputs": HIDDEN,
        "targets": torch.cat([DENSITIES, UNIT_TARGETS], 1),
    },
}


def assert_unchanged(before, after):
    torch.testing.assert_close(after.state_dict(), before.state_dict())


@pytest.mark.parametrize("name", UNCHANGED)
def test_a_model_that_needs_no_scale_keeps_its_weights(name):
    assert_unchanged(*measure(make_tasks(**UNCHANGED[name]())))


@pytest.mark.parametrize(
    "data", [(RAW, LABELS, classify), (HIDDEN, DENSITIES - 0.9, regress)], ids=["inputs", "targets"]
)
def test_a_warm_start_keeps_its_weights(data):
    tasks = make_tasks(network, data[2], *data[:2])
    initial = module_to_model(pretrain(*data), tasks["large"].layout(), tasks["large"].initial(0))
    assert_unchanged(*measure(tasks, initial))


@pytest.mark.parametrize("model", [network, Skip, WithCodes], ids=["network", "skip", "embedding"])
def test_a_new_layer_gets_the_weights_for_standardised_inputs(model):
    modules = measure(make_tasks(model))
    before, after = (next(one for one in module.modules() if type(one) is nn.Linear) for module in modules)
    expected = functional.pad(SCALES, (0, after.in_features - 4), value=1)
    assert (before.weight / after.weight / expected).log2().abs().max() < 1.2
    at_centre = after(functional.pad(CENTRES, (0, after.in_features - 4)))
    torch.testing.assert_close(at_centre, before.bias, atol=0.3, rtol=0)


def test_only_the_narrow_one_among_standardised_columns_is_scaled():
    before, after = measure(make_tasks(inputs=torch.cat([HIDDEN[:, :3], RAW[:, 2:3]], 1)))
    torch.testing.assert_close(after[0].weight[:, :3], before[0].weight[:, :3])
    torch.testing.assert_close(after[0].weight[:, 3], before[0].weight[:, 3] / 0.005, atol=0, rtol=0.5)


@pytest.mark.parametrize(
    ("loss", "factor"),
    [
        (regress, 1),
        (lambda model, batch: functional.l1_loss(model(batch[0])[:, 0], batch[1][:, 0]), 1),
        (lambda model, batch: (torch.tensor([1, 9]) * (model(batch[0]) - batch[1]).square()).mean(), 1),
        (lambda model, batch: functional.mse_loss(4 * model(batch[0]), batch[1]), 4),
    ],
    ids=["squared", "absolute", "weighted", "rescaled"],
)
def test_a_new_head_gets_the_mean_and_the_scale_of_its_targets(loss, factor):
    outputs = 1 if "l1_loss" in loss.__code__.co_names else 2
    targets = torch.cat([DENSITIES, 0.012 * ERRORS[:, 1:]], 1)[:, :outputs]
    # At smaller sites, the noise can halve or double a scale.
    sites = {"large": slice(0, 2500), "middle": slice(2500, 4500), "small": slice(4500, 6000)}
    before, after = measure(make_tasks(lambda: network(4, outputs), loss, HIDDEN, targets, sites))
    torch.testing.assert_close(after[2].weight, before[2].weight * 0.012 / factor, atol=0, rtol=0.3)
    torch.testing.assert_close(after[2].bias, targets.mean(0) / factor, atol=0.004, rtol=0)


def test_the_noise_of_small_sites_leaves_narrow_columns_narrow():
    exact = encode_rows(torch.cat([RAW[:, :1], DENSITIES], 1).double().numpy())
    noises = 0.0225 * np.random.default_rng(0).normal(size=(20, *exact.shape))  # as for 600 records of five columns
    ratios = [estimate_spreads(exact + noise, 1).scales_I / [0.08, float(DENSITIES.std())] for noise in noises]
    of_input, of_target = np.median(ratios, axis=0)
    assert 1 < of_input < 3.5
    assert 0.7 < of_target < 1.3


def add_gains(share):
    """Return the raw columns, and one that is zero except for some amounts of about 3,000."""
    is_rare = ERRORS[:, 1:] > torch.special.ndtri(torch.tensor(1 - share))
    return torch.cat([RAW, is_rare * (8 + ERRORS[:, :1]).exp()], 1)


def find_faults(tasks, **keys):
    search = FindFaults.for_plan(resolve(Plan(name="a", task="a", **keys), 3, tasks["large"].layout()).plan)
    return replace(search, compares_batches=False).perform(tasks["large"], NO_CONTROL)


def test_a_tail_that_the_noise_would_hide_is_refused():
    tasks = make_tasks(lambda: network(5), inputs=add_gains(0.03))
    with pytest.raises(ConfigError, match=r"inputs \[4\] of 0.weight.*foedus.Standardize\(5\)"):
        foedus.simulate(tasks, {"name": "a", "task": "a"})
    assert not find_faults(tasks, privacy={"ignore_noise_limit": True})


TOLERATED = {
    "visible tail": lambda: {"inputs": add_gains(0.05), "sites": {"large": slice(6000)}},
    "rare flag": lambda: {"inputs": add_gains(0.03).sign()},
    "logarithm": lambda: {"inputs": add_gains(0.03).log1p()},
    "Standardize": lambda: {"model": lambda: nn.Sequential(foedus.Standardize(5), network(5))},
    "pretrained": lambda: {"model": lambda trained=pretrain(add_gains(0.03)): copy.deepcopy(trained)},  # noqa: B008
}


@pytest.mark.parametrize("name", TOLERATED)
def test_other_rare_values_are_no_fault(name):
    assert not find_faults(make_tasks(**{"model": lambda: network(5), "inputs": add_gains(0.03)} | TOLERATED[name]()))


def test_a_step_on_raw_inputs_is_that_of_a_twin_on_standardised_ones():
    twin, layout = WithCodes(), make_tasks(WithCodes)["large"].layout().with_structure("head=3,first=1,inputs")
    scales, centres = functional.pad(SCALES, (0, 3), value=1), functional.pad(CENTRES, (0, 3))

    def fold(module):
        raw = copy.deepcopy(module)
        raw.layers[0].weight.data /= scales
        raw.layers[0].bias.data -= raw.layers[0].weight.data @ centres
        return raw

    model, structure = fold(twin), find_structure(layout)
    groups = {name: GroupSettings(1, fraction) for name, fraction in divide_sensitivity(structure).items()}
    tuning = Tuning(groups, {structure.first: (centres / scales).numpy()}, scales={structure.first: scales.numpy()})
    expected = fold(twin)
    twin.layers.register_forward_pre_hook(lambda _, inputs: ((inputs[0] - centres) / scales,))
    classify(twin, (RAW[:50], LABELS[:50])).backward()
    torch.optim.SGD(twin.parameters(), 1).step()
    step = nn.utils.parameters_to_vector(expected.parameters()) - nn.utils.parameters_to_vector(fold(twin).parameters())

    (centred,) = centre_layers(model, tuning).values()
    torch.testing.assert_close(model(RAW[:50]), expected(RAW[:50]), atol=1e-4, rtol=0)
    classify(model, (RAW[:50], LABELS[:50])).backward()
    gradient = torch.cat([one.grad.flatten() for one in model.parameters()]).double().numpy()
    np.testing.assert_allclose(precondition(layout, tuning, gradient), step.detach(), 2e-3, 2e-5)
    centred.correct(model.layers[0].weight.grad, model.layers[0].bias.grad)
    np.testing.assert_allclose(torch.cat([one.grad.flatten() for one in model.parameters()]), step.detach(), 2e-3, 2e-5)


class Remembering(nn.Sequential):
    """Adds its inputs to those of the later examples, through a weight."""

    def forward(self, inputs):
        outputs = super().forward(inputs + self[0].bias.detach()[0])
        self[0].bias.data += inputs.sum().detach()
        return outputs


def test_one_record_moves_the_histograms_by_at_most_one():
    plan = resolve_plan(make_tasks(loss=regress, targets=DENSITIES))

    def release(first):
        tasks = make_tasks(lambda: Remembering(*network()), regress, RAW, DENSITIES, {"a": slice(first, 40)})
        job = make_job(plan, 1, "a")
        event = tasks["a"].private_terms(job).histograms
        result, ((exact, deviation, _), *_) = record_round(tasks["a"], tasks["a"].initial(0), job)
        assert deviation >= event.noise_multiplier
        assert result.extras[HISTOGRAMS].size == exact.numel()
        return exact

    assert float((release(0) - release(1)).norm()) == pytest.approx(1)


def test_the_second_measurement_has_the_noise_of_the_steps_that_it_replaces():
    tasks = make_tasks(sites={"large": slice(40)})
    plan, task = resolve_plan(tasks), tasks["large"]
    job = make_job(plan, 2, "large")
    size = count_settings(find_structure(task.layout().with_structure(job.structure)))
    job = replace(job, broadcast={SETTINGS: np.zeros(size, np.float32)})
    result, releases = record_round(task, initial := task.initial(0), job)
    steps = task.private_terms(job).events[0]
    assert [deviation for _, deviation, _ in releases] == pytest.approx([steps.noise_multiplier] * steps.steps, 0.01)
    np.testing.assert_array_equal(result.model.trainable_D, initial.trainable_D)
    extras = train_model(task, initial, job).extras
    assert extras[STATISTICS].std() == pytest.approx(extras[NOISE][0], rel=0.4)


def test_all_rounds_together_spend_the_target():
    plan, accountant = resolve_plan(make_tasks()), dp_accounting.pld.PLDAccountant(value_discretization_interval=1e-3)
    rounds = [select_private_training(plan).calibrate(300, number) for number in range(1, plan.rounds + 1)]
    events = [event for terms in rounds for event in terms.events]
    for event in set(events):
        accountant.compose(dp_accounting.GaussianDpEvent(event.noise_multiplier), event.steps * events.count(event))
    assert rounds[0].histograms in events
    assert 7.8 < accountant.get_epsilon(1e-5) < 8.01


def test_a_stored_plan_measures_no_scales():
    tasks = make_tasks()
    plan = resolve(Plan(name="a", task="a"), 3, tasks["large"].layout()).plan
    stored = resolve(plan.model_copy(update={"privacy": plan.privacy.without_tuned("scales")}), 3, running=True).plan
    assert select_private_training(stored).calibrate(300, 1).histograms is None
    assert poll_structure(stored, tasks, "a") == "head=2,first=0,debiased"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "keys"),
    [(network, {}), (lambda: nn.Linear(4, 1), {"aggregator": "mean"}), (Skip, {})],
    ids=["network", "linear", "skip"],
)
def test_raw_columns_are_learned(model, keys):
    check_risks(predict(make_tasks(model), model, RAW, **keys))


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("aggregator", ["robust", "mean"])
def test_a_federation_learns_from_raw_columns(aggregator, tmp_path):
    tasks, path = make_tasks(), tmp_path / "model.safetensors"
    plan = {"name": "a", "task": "a", "rounds": 10, "aggregator": aggregator, "privacy": {"target_epsilon": 8.0}}
    with foedus.local_federation(tasks, folder=tmp_path / "homes") as federation:
        federation.client.fetch(federation.client.wait(federation.client.submit(plan, tasks["large"])), "last", path)
    check_risks(tasks["large"].load_module(ModelFile.open(path).read())(RAW[NEW]).detach())


@pytest.mark.slow
@pytest.mark.parametrize("scale", [0.012, 2e-4])
def test_small_targets_are_fitted_from_raw_columns(scale):
    targets = scale * (5 + UNIT_TARGETS)
    assert r2_score(targets[NEW], predict(make_tasks(loss=regress, targets=targets), network, RAW)) > 0.85  # of 0.92


@pytest.mark.slow
def test_a_head_without_a_bias_predicts_a_rare_risk():
    risks = torch.sigmoid(0.7 * SCORES - 4)[:, None]
    labels = torch.bernoulli(risks, generator=torch.Generator().manual_seed(1))

    def build():
        return network(bias=False)

    logits = predict(make_tasks(build, inputs=HIDDEN, targets=labels), build, HIDDEN)
    assert 1 / 1.5 < logits.sigmoid().mean() / labels[:1300].mean() < 1.5
