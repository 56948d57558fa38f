"""The comparison of a model with the best constant under the task's own loss, exactly and privately."""

import math
from dataclasses import replace

import numpy as np
import pytest
import torch
from dp_accounting import get_sigma_gaussian
from foedus import PooledMetrics, TorchTask, simulate
from foedus.client_sdk.tasks import constant_outputs
from foedus.client_sdk.tasks.torch_held_out import TaskEvaluation
from foedus.client_sdk.trainer.evaluation import evaluate_task
from foedus.client_sdk.trainer.private_metrics import add_default_privacy
from foedus.metrics.gain import Gain
from foedus.metrics.layout import describes_segmentation
from foedus.plan import Evaluation
from foedus.privacy.evaluation_gain import ExampleLosses, release_gain
from foedus.privacy.mechanisms import gaussian
from opt_outs import PLAIN
from scipy import stats
from torch.nn import functional as F  # noqa: N812

COUNT = 300
RNG = np.random.default_rng(0)
SIGNAL, NOISE = RNG.normal(size=(2, COUNT))
DAYS = 400 * np.exp(SIGNAL) * RNG.exponential(size=COUNT)
CLASSES = np.digitize(SIGNAL + NOISE / 2, [0, 1])
LOGITS = np.outer(SIGNAL, [-2, 0, 1]) + np.array([0, 0, -1])


@pytest.fixture(autouse=True)
def seed_noise(monkeypatch):
    generator = np.random.default_rng(0)
    monkeypatch.setattr(gaussian, "fresh_secret", lambda: generator.bytes(32))


class Replay(torch.nn.Module):
    """Returns a function of its input, which holds the planted outputs."""

    def __init__(self, finish):
        super().__init__()
        self.finish, self.bias = finish, torch.nn.Parameter(torch.zeros(()))

    def forward(self, outputs):
        return self.finish(outputs + self.bias)


def make_task(loss, outputs, targets, finish=lambda outputs: outputs, **options):
    examples = list(zip(torch.tensor(outputs).float(), torch.tensor(targets).float(), strict=True))
    return TorchTask(
        name="toy",
        model=lambda: Replay(finish),
        loss=lambda model, batch: loss(model(batch[0]), batch[1]),
        train_data=lambda: [(outputs + 1e-3, target) for outputs, target in examples],
        test_data=lambda: examples,
        **options,
    )


def weibull_loss(outputs, days):
    log_hazard = outputs[:, 1].exp() * (days.log() - outputs[:, 0])
    return (log_hazard.exp() - outputs[:, 1] - log_hazard + days.log()).mean()


def make_survival(slope, offset=0.0):
    """Return a task and SciPy's gain over the best Weibull distribution."""
    log_scales = math.log(400) + offset + slope * SIGNAL + NOISE / 20
    best = stats.weibull_min(*stats.weibull_min.fit(DAYS, floc=0))
    gain = np.mean(stats.expon(scale=np.exp(log_scales)).logpdf(DAYS) - best.logpdf(DAYS))
    return make_task(weibull_loss, np.column_stack([log_scales, 0 * SIGNAL]), DAYS), gain


def make_classifier(finish, loss):
    task = make_task(lambda outputs, labels: loss(outputs, labels.long()), LOGITS, CLASSES, finish)
    own = F.cross_entropy(torch.tensor(LOGITS), torch.tensor(CLASSES)).item()
    return task, stats.entropy(np.bincount(CLASSES)) - own


def make_regression(offset, scale):
    outputs, targets = offset + scale * SIGNAL, offset + scale * (SIGNAL + NOISE)
    gain = np.abs(targets - np.median(targets)).mean() - np.abs(targets - outputs).mean()
    return make_task(lambda outputs, targets: (outputs - targets).abs().mean(), outputs, targets), gain


def pick(scores, labels):
    return -scores.gather(1, labels[:, None]).mean()


PROGRAMS = {
    "survival": lambda: make_survival(1),
    "logits": lambda: make_classifier(lambda x: x, lambda x, labels: pick(x.log_softmax(1), labels)),
    "log-probabilities": lambda: make_classifier(lambda x: x.log_softmax(1), pick),
    "probabilities": lambda: make_classifier(lambda x: x.softmax(1), lambda x, labels: pick(x.log(), labels)),
    "dictionary": lambda: make_classifier(lambda x: {"a": x}, lambda x, labels: pick(x["a"].log_softmax(1), labels)),
    "dollars": lambda: make_regression(-1e5, 1e3),
    "moles": lambda: make_regression(0, 1e-3),
}


def measure(task, **options):
    return evaluate_task(task, task.initial(0), Evaluation(), 1, **options)


def measure_privately(task):
    evaluation = add_default_privacy(Evaluation(favour_last=True), 1, 8.0, 1e-5)
    return evaluate_task(task, task.initial(0), evaluation, 1, is_default=True, is_final=True)


@pytest.mark.parametrize("name", PROGRAMS)
def test_the_exact_gain_matches_the_known_constant(name):
    task, expected = PROGRAMS[name]()
    assert Gain.from_text(measure(task).counts).value == pytest.approx(expected, rel=0.01)


@pytest.mark.parametrize("name", PROGRAMS)
def test_the_private_gain_covers_the_known_one(name):
    task, expected = PROGRAMS[name]()
    gain = Gain.from_text(measure_privately(task).counts)
    error = gain.deviation / math.sqrt(COUNT)
    assert max(2 * error, expected - 3 * error) < gain.value < expected + 3 * error


@pytest.mark.parametrize("evaluate", [measure, measure_privately])
@pytest.mark.parametrize(("slope", "offset"), [(0, 0.5), (0, 2), (1, 3)])
def test_a_model_that_is_worse_than_the_constant_shows_no_gain(evaluate, slope, offset):
    task, expected = make_survival(slope, offset)
    assert expected < 0
    assert Gain.from_text(evaluate(task).counts).value < 0


def test_the_deviation_is_that_of_the_examples():
    targets = SIGNAL + NOISE
    gains = (targets - targets.mean()) ** 2 - NOISE**2
    found = Gain.from_text(measure(make_task(F.mse_loss, SIGNAL, targets)).counts)
    assert (found.value, found.deviation) == pytest.approx((gains.mean(), gains.std()), rel=0.01)


def test_a_large_set_is_sampled_evenly(monkeypatch):
    monkeypatch.setattr(constant_outputs, "MAX_BYTES", 2000)
    signal = np.sort(SIGNAL)
    found = Gain.from_text(measure(make_task(F.mse_loss, signal, signal, evaluation_batch_size=10)).counts)
    assert found.value == pytest.approx(signal.var(), rel=0.3)


def test_a_task_reports_its_gain_only_in_place_of_counts():
    task = make_task(F.binary_cross_entropy_with_logits, SIGNAL, SIGNAL > NOISE, metrics=PooledMetrics("binary"))
    assert Gain.from_text(measure(task).counts) is None
    for sent in ("none", "segmentation"):
        assert Gain.from_text(measure(task, sends_counts=sent).counts).value > 0


def test_a_small_segmentation_reports_its_sums_wherever_they_are_sent():
    masks = RNG.random((20, 4, 4)) < 0.3
    logits = np.stack([~masks, masks], 1) + RNG.normal(size=(20, 2, 4, 4)) / 10
    task = make_task(lambda out, mask: F.cross_entropy(out, mask.long()), logits, masks)
    task = replace(task, metrics=PooledMetrics("segmentation", 2))
    assert describes_segmentation(measure(task).counts)
    assert measure(task, sends_counts="segmentation").counts == measure(task).counts
    assert Gain.from_text(measure(task, sends_counts="none").counts).value > 0


@pytest.mark.parametrize("evaluate", [measure, measure_privately])
def test_a_model_that_returns_its_own_loss_is_not_compared(evaluate):
    found = evaluate(make_task(lambda outputs, _: outputs[0], SIGNAL, NOISE, lambda x: (x.square().mean(), x)))
    assert (found.counts, found.metrics.keys()) == ("", {"loss"})


def test_a_perfect_model_is_not_taken_for_a_lack_of_labels():
    task = make_task(lambda outputs, labels: (1 - outputs * labels).relu().mean(), 2 + SIGNAL**2, np.ones(COUNT))
    assert measure(task).metrics == {"loss": 0}
    assert measure(replace(task, loss=lambda model, batch: 0 * model(batch[0]).mean())).num_examples == 0


def test_all_releases_together_have_the_charged_noise(monkeypatch):
    multipliers, deviation = [], gaussian.deviation
    monkeypatch.setattr(gaussian, "deviation", lambda *given: multipliers.append(given[0]) or deviation(*given))
    assert measure_privately(make_survival(1)[0]).counts
    assert sum(one**-2 for one in multipliers) ** -0.5 == pytest.approx(get_sigma_gaussian(8, 1e-5), rel=0.002)


def make_losses(outputs, targets, weights):
    own = (outputs - targets)[:, None] ** 2
    return ExampleLosses(weights, list(outputs[:, None]), lambda constants: (constants.T - targets[:, None]) ** 2 - own)


@pytest.mark.filterwarnings("ignore::RuntimeWarning")
@pytest.mark.parametrize("value", [0.0, 50.0, -1e30, math.inf, math.nan])
def test_a_person_moves_each_sum_by_at_most_one(monkeypatch, value):
    """Both sets get the same earlier releases, as in the proof of adaptive composition."""
    sums = []

    def replay(found, _):
        sums.append(found.copy())
        found[:] = sums[(len(sums) - 1) % 23]

    monkeypatch.setattr(gaussian, "to_grid", replay)
    monkeypatch.setattr(gaussian, "add_noise", lambda *_: None)
    monkeypatch.setattr(gaussian, "from_grid", lambda *_: None)
    release_gain(make_losses(SIGNAL, SIGNAL + NOISE, np.ones(COUNT)), COUNT, 1.0)
    outputs, targets = np.append(SIGNAL, [value, 1]), np.append(SIGNAL + NOISE, [3, value])
    release_gain(make_losses(outputs, targets, np.append(np.ones(COUNT), [0.5, 0.5])), COUNT, 1.0)
    assert max(np.linalg.norm(one - other) for one, other in zip(sums[:23], sums[23:], strict=True)) <= 1 + 1e-9


@pytest.mark.parametrize("multiplier", [1.0, 5.0, 30.0])
def test_noise_does_not_let_a_useless_model_pass(multiplier):
    losses = make_losses(120 + SIGNAL / 10, 120 + 15 * NOISE, np.ones(COUNT))
    gains = [release_gain(losses, COUNT, multiplier) for _ in range(40)]
    assert sum(one.value > 1.96 * one.deviation / math.sqrt(COUNT) for one in gains if one) <= 1


@pytest.mark.parametrize("keys", [{}, {"privacy": {"unit": "example", "target_epsilon": 8.0}}])
def test_simulated_sites_count_a_shared_test_set_once(keys):
    plan = PLAIN | {"rounds": 1, "training": {"steps": 1, "learning_rate": 1e-6}} | keys
    found = simulate(make_survival(1)[0], plan, sites=3).reported.rounds[-1].pooled["performance"]
    error = Gain.from_text(measure(make_survival(1)[0]).counts).deviation / math.sqrt(COUNT)
    assert found["skill"]["high"] - found["skill"]["value"] > 1.5 * error


@pytest.mark.parametrize("text", ["gain 1:", "gain 1:1", "gain 1:nan 1", "gain 1:1 1e300", "1 2"])
def test_a_malformed_gain_is_ignored(text):
    assert Gain.from_text(text) is None


@pytest.mark.parametrize("options", [{"person": lambda example: repr(example[0].item())}, {"equal_rows": "copies"}])
def test_repeating_each_example_does_not_shrink_the_standard_error(options):
    outputs, targets = SIGNAL[:30], NOISE[:30]
    measured = measure(make_task(F.mse_loss, outputs.repeat(20), targets.repeat(20), **options))
    error = Gain.from_text(measured.counts).deviation / math.sqrt(measured.num_examples)
    assert error == pytest.approx(stats.sem((targets - targets.mean()) ** 2 - (targets - outputs) ** 2), rel=0.03)


def test_a_loss_with_partial_labels_is_compared_on_its_other_terms():
    def loss(outputs, targets):
        first, bce = targets[:, 1] > 0, F.binary_cross_entropy_with_logits
        return bce(outputs[first, 0], targets[first, 0]) + bce(outputs[~first, 1], targets[~first, 0])

    outputs, labels, first = np.column_stack([SIGNAL, -SIGNAL])[:20], SIGNAL[:20] > 0, NOISE[:20] > 0
    task = make_task(loss, outputs, np.column_stack([labels, first]))
    losses = TaskEvaluation(task).read_losses(task.initial(0), slice(None), lambda: None)
    constants, column, sign = np.array([[0.0, 0.0], [1.0, -2.0], [256.0, 256.0]]), 1 - first, 1 - 2 * labels
    expected = np.logaddexp(0, sign * constants[:, column]) - np.logaddexp(0, sign * outputs[range(20), column])
    assert losses.compute_gains(constants) == pytest.approx(expected.T, abs=1e-4)
