"""DP-SGD with privacy.tune = "auto": its accounting, its gradients, and the models that it gives by default."""

from dataclasses import replace

import foedus
import numpy as np
import pytest
import torch
from foedus import TorchTask
from foedus.algorithms.private_training.fixed import calibrate_dp_sgd
from foedus.algorithms.tuning.algorithm import GAIN, NOISE, SETTINGS, STATISTICS
from foedus.algorithms.tuning.statistics import estimate_scales
from foedus.client_sdk.dpsgd.paths.clipper import GhostClipper, SingleExampleClipper
from foedus.client_sdk.dpsgd.paths.clipping import ClipBound, ClipGroup
from foedus.client_sdk.losses import BinaryLoss, ClassificationLoss, RegressionLoss
from foedus.client_sdk.task import TrainingJob
from foedus.client_sdk.training.algorithm.runner import dp_sgd_parameters
from foedus.client_sdk.training.conversion import load_model
from foedus.errors import ConfigError, TaskFailed
from foedus.models.structure import find_structure
from foedus.privacy import epsilon
from plain_runs import plain_plan
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import log_loss
from torch import nn
from torch.utils.data import TensorDataset

SIZES = (120, 180, 240, 300, 360)


def make_task(model, loss, inputs, targets, **options):
    data = TensorDataset(inputs, targets)
    return TorchTask(
        name="a", model=model, loss=loss, example_losses=loss.per_example, train_data=lambda: data, **options
    )


def make_job(round, target_epsilon=8.0, rounds=6, broadcast=None, **keys):
    plan = plain_plan(
        name="a", task="a", rounds=rounds, privacy={"tune": "auto", "target_epsilon": target_epsilon}, **keys
    )
    settings = {"training": plan.training, "privacy": plan.privacy, "broadcast": broadcast or {}}
    return TrainingJob(run="r", round=round, site="a", seed=0, rounds=rounds, **settings)


def simulate(model, loss, inputs, targets, target_epsilon=8.0, **keys):
    parts = zip(inputs[: sum(SIZES)].split(SIZES), targets[: sum(SIZES)].split(SIZES), strict=True)
    tasks = {f"site-{number}": make_task(model, loss, *part) for number, part in enumerate(parts)}
    privacy = {"tune": "auto", "target_epsilon": target_epsilon}
    history = foedus.simulate(tasks, rounds=6, privacy=privacy, evaluation={"every": 0}, **keys)
    load_model(module := model(), history.model)
    return module.requires_grad_(False), history


def make_embeddings(scale=1.0):
    """Return five classes of vectors that mostly share one direction, as those of a pretrained encoder do."""
    generator = torch.Generator().manual_seed(0)
    labels, centres = torch.randint(5, (2200,), generator=generator), torch.randn(5, 48, generator=generator)
    return scale * (5 + 0.4 * centres[labels] + torch.randn(2200, 48, generator=generator)), labels


@pytest.mark.parametrize(
    ("size", "target", "rounds"),
    [(300, 8.0, 6), (40, 0.5, 2), (300, 2.0, 40), (3000, 8.0, 6), pytest.param(60_000, 3.0, 6, marks=pytest.mark.slow)],
)
def test_all_rounds_together_spend_the_target_epsilon(size, target, rounds):
    task = make_task(lambda: nn.Linear(2, 2), ClassificationLoss(), torch.randn(size, 2), torch.arange(size) % 2)
    charges = [dp_sgd_parameters(task, make_job(round, target, rounds)).events for round in range(1, rounds + 1)]
    assert 0.99 * target < epsilon([event for events in charges for event in events], 1e-5) <= target
    assert epsilon(charges[0], 1e-5) < 0.3 * target


def make_idle_task(size, width=2):
    """A task whose weight has no gradient, so that its update is pure noise."""
    inputs = torch.zeros(size, width)
    return make_task(lambda: nn.Linear(width, 2), ClassificationLoss(), inputs, torch.arange(size) % 2)


@pytest.mark.parametrize(
    ("size", "target", "training", "expected"),
    [
        (600, 8.0, {}, (6, 0.0)),
        (3000, 8.0, {}, (24, 0.5)),
        (3000, 1.0, {}, (6, 0.0)),
        (3000, 8.0, {"momentum": 0.9}, (24, 0.0)),
        (3000, 8.0, {"steps": 6}, (6, 0.0)),
        (3000, 8.0, {"learning_rate": 1.0}, (6, 0.0)),
    ],
)
def test_steps_and_momentum_follow_the_data_and_the_noise(size, target, training, expected):
    terms = dp_sgd_parameters(make_idle_task(size), make_job(2, target, training=training))
    assert (terms.events[0].steps, terms.momentum) == expected


@pytest.mark.parametrize("threshold", [615, 1230, 2460])
def test_a_site_keeps_its_weight_in_the_mean_when_its_path_doubles(threshold):
    job, paths, weights = make_job(1), [], []
    for size in (threshold - 20, threshold + 20):
        task = make_idle_task(size)
        terms = dp_sgd_parameters(task, job)
        paths.append(terms.steps / (1 - terms.momentum))
        weights.append(size / task.train_privately(task.initial(0), job).extras[GAIN][0])
    assert paths[1] == 2 * paths[0]
    assert weights[1] == pytest.approx(weights[0], rel=0.12)


def test_the_stated_noise_includes_the_momentum():
    broadcast = {SETTINGS: np.concatenate([np.ones(4), np.zeros(1000)]).astype(np.float32)}
    task, job = make_idle_task(1300, 1000), make_job(4, broadcast=broadcast, training={"schedule": "constant"})
    start = task.initial(0)
    result = task.train_privately(start, job)
    assert (result.num_steps, dp_sgd_parameters(task, job).momentum) == (12, 0.5)
    change = result.model.arrays()["weight"] - start.arrays()["weight"]
    # The level is that of five rounds, and the weight has 89% of the squared sensitivity.
    assert change.std() == pytest.approx(result.extras[NOISE][1] / np.sqrt(5 * 0.89), rel=0.08)


@pytest.mark.parametrize(
    "change",
    [
        lambda steps, statistics: (replace(steps, noise_multiplier=99.0), statistics),
        lambda steps, statistics: (steps, replace(statistics, noise_multiplier=99.0)),
        lambda steps, statistics: (steps, replace(statistics, sampling_probability=0.5)),
        lambda steps, statistics: (steps,),
    ],
    ids=["noise", "noise-of-statistics", "rate-of-statistics", "no-statistics"],
)
def test_training_that_differs_from_any_charged_event_is_refused(change):
    task = make_idle_task(40)
    job = make_job(2, broadcast={SETTINGS: np.ones(6, np.float32)})
    events = dp_sgd_parameters(task, job).events
    job = replace(job, charged_rate=1.0, charged_steps=6, charged_events=events)
    assert task.train_privately(task.initial(0), job).num_steps == 6
    job = replace(job, charged_events=change(*events))
    with pytest.raises(TaskFailed, match="charge does not apply"):
        task.train_privately(task.initial(0), job)
    assert task.train_privately(task.initial(0), replace(job, charged_rate=None)).num_steps == 6


def test_more_steps_at_the_charged_rate_are_refused():
    job = make_job(4, broadcast={SETTINGS: np.ones(6, np.float32)}, training={"batch_size": 1000})
    (charged,) = dp_sgd_parameters(make_idle_task(600), job).events
    job, grown = (
        replace(job, charged_rate=charged.sampling_probability, charged_steps=charged.steps),
        make_idle_task(700),
    )
    assert dp_sgd_parameters(grown, job).sampling_probability == charged.sampling_probability
    with pytest.raises(TaskFailed, match="changed"):
        grown.train_privately(grown.initial(0), job)


@pytest.mark.slow
@pytest.mark.parametrize(
    "keys",
    [
        {"aggregator": "robust"},
        {"server_optimizer": {"name": "fedavg", "learning_rate": 0.7}},
        {"coordinator": "gossip", "gossip": {"topology": "ring"}},
        {"coordinator": "asynchronous", "buffer": {"size": 5}},
    ],
)
def test_large_features_give_the_loss_of_standardised_ones(keys):
    inputs, labels = make_embeddings(300.0)
    reference = LogisticRegression(max_iter=1000).fit(inputs[:1200] / 300 - 5, labels[:1200])
    best = log_loss(labels[1200:], reference.predict_proba(inputs[1200:] / 300 - 5))
    module, _ = simulate(lambda: nn.Linear(48, 5), ClassificationLoss(), inputs, labels, **keys)
    assert nn.functional.cross_entropy(module(inputs[1200:]), labels[1200:]) < best + 0.15


@pytest.mark.slow
def test_large_features_suit_a_binary_outcome_and_a_regression():
    normal = torch.randn(2200, 8, generator=torch.Generator().manual_seed(0))
    inputs, targets = 1000 + 200 * normal, normal[:, 0]
    module, _ = simulate(lambda: nn.Linear(8, 1), BinaryLoss(), inputs, (targets > 0.8).float())
    assert ((module(inputs)[:, 0] > 0) == (targets > 0.8))[1200:].float().mean() > 0.93
    module, _ = simulate(lambda: nn.Linear(8, 1), RegressionLoss(), inputs, targets)
    assert (module(inputs)[:, 0] - targets)[1200:].square().mean() < 0.1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("largest", "at_largest", "at_others"),
    [(6000, 0, 5), (640, 4, 0), (1400, 2, 0)],
    ids=["of the small sites", "of a site just above the threshold", "of a site with momentum"],
)
def test_unequal_steps_keep_a_class_that_only_some_sites_have(largest, at_largest, at_others):
    torch.manual_seed(0)
    centres = 0.45 * torch.randn(4, 20)

    def draw(size, weights):
        labels = torch.multinomial(torch.tensor(weights), size, replacement=True)
        return centres[labels] + torch.randn(size, 20), labels

    parts = [draw(largest, [1.0, 1, 1, at_largest]), *(draw(600, [1.0, 1, 1, at_others]) for _ in range(4))]
    tasks = {f"s{n}": make_task(lambda: nn.Linear(20, 4), ClassificationLoss(), *part) for n, part in enumerate(parts)}
    history = foedus.simulate(tasks, rounds=11, privacy={"target_epsilon": 8}, evaluation={"every": 0})
    load_model(module := nn.Linear(20, 4), history.model)
    inputs, labels = draw(6000, [23.0, 23, 23, 15])
    pooled = LogisticRegression().fit(*map(torch.cat, zip(*parts, strict=True)))
    is_right = (module(inputs).argmax(1) == labels).float()
    assert is_right.mean() > pooled.score(inputs, labels) - 0.035
    assert is_right[labels == 3].mean() > 0.7


def test_a_task_with_its_own_dp_sgd_is_refused_before_the_charge():
    class OwnLoop(TorchTask):
        def private_terms(self, job):
            return calibrate_dp_sgd(job.privacy, job.training, 100, job.rounds)

    task = OwnLoop(name="a", model=lambda: nn.Linear(2, 2), loss=ClassificationLoss(), train_data=list)
    with pytest.raises(ConfigError, match=r"does not support privacy\.tune"):
        dp_sgd_parameters(task, make_job(1))


def test_statistics_have_the_noise_that_was_charged():
    task = make_task(lambda: nn.Linear(3000, 2), ClassificationLoss(), torch.zeros(20, 3000), torch.arange(20) % 2)
    job, model = make_job(1), task.initial(0)
    result, (event,) = task.train_privately(model, job), dp_sgd_parameters(task, job).events
    assert result.extras[STATISTICS][:3000].std() == pytest.approx(event.noise_multiplier / 20, rel=0.07)
    assert result.num_examples == 20
    np.testing.assert_array_equal(result.model.trainable_D, model.trainable_D)


def test_a_round_that_was_not_charged_for_statistics_sends_none():
    task = make_task(lambda: nn.Linear(2, 2), ClassificationLoss(), torch.randn(20, 2), torch.arange(20) % 2)
    job = make_job(4, broadcast={SETTINGS: np.ones(6, np.float32)})
    assert len(dp_sgd_parameters(task, job).events) == 1
    assert not task.train_privately(task.initial(0), job).extras[STATISTICS].any()


@pytest.mark.parametrize("batched", [True, False])
def test_a_step_is_gradient_descent_on_centred_inputs(batched):
    torch.manual_seed(0)
    inputs, labels, centre = 3 + torch.randn(200, 4), torch.arange(200) % 3, torch.full((4,), 3.0)
    task = make_task(lambda: nn.Linear(4, 3), ClassificationLoss(), inputs, labels)
    task = task if batched else replace(task, examples_at_once=1)
    (weight_clip, weight_step), (bias_clip, bias_step) = settings = (1.5, 2.0), (2.0, 0.5)
    broadcast = {SETTINGS: np.array([*np.ravel(settings), *centre], np.float32)}
    start = task.initial(0)
    job = make_job(2, target_epsilon=50.0, rounds=2, broadcast=broadcast, training={"steps": 1})
    trained = task.train_privately(start, job).model.arrays()
    weight, bias = (torch.tensor(start.arrays()[name]) for name in ("weight", "bias"))
    errors = (inputs @ weight.T + bias).softmax(1) - nn.functional.one_hot(labels)
    gradients = errors[:, :, None] * (inputs - centre)[:, None]
    change = -weight_step * (gradients / gradients.norm(dim=(1, 2), keepdim=True).clamp(min=weight_clip)).mean(0)
    np.testing.assert_allclose(trained["weight"], weight + change, atol=0.02)
    mean_output = torch.tensor(trained["weight"]) @ centre + torch.tensor(trained["bias"])
    np.testing.assert_allclose(mean_output, weight @ centre + bias - bias_step * errors.mean(0) / bias_clip, atol=0.02)
    assert change.abs().max() > 0.04


@pytest.mark.parametrize("build", [GhostClipper, SingleExampleClipper])
@pytest.mark.parametrize("limit", [1e-6, 1.0, 1e6])
def test_groups_keep_the_bound_whatever_clip_norms_the_server_sends(build, limit):
    torch.manual_seed(0)
    model = nn.Linear(4, 3)
    groups = (ClipGroup(frozenset({"weight"}), limit, 0.8), ClipGroup(frozenset({"bias"}), 1e-6, 0.6))
    sums = build(model)(lambda: model(1e9 * torch.randn(1, 4)).sum(1), 1, ClipBound(2.0, groups=groups)).sums
    assert [float(sums[name].norm()) for name in ("weight", "bias")] == pytest.approx([1.6, 1.2], rel=1e-3)


@pytest.mark.parametrize(
    "scale", [pytest.param(0.01, marks=pytest.mark.slow), 1.0, pytest.param(3.0, marks=pytest.mark.slow)]
)
def test_a_head_comes_close_to_training_without_privacy_at_any_scale(scale):
    inputs, labels = make_embeddings(scale)
    reference = LogisticRegression(max_iter=1000).fit(inputs[:1200] / scale - 5, labels[:1200])
    module, history = simulate(lambda: nn.Linear(48, 5), ClassificationLoss(), inputs, labels)
    accuracy = float((module(inputs[1200:]).argmax(1) == labels[1200:]).float().mean())
    assert accuracy > reference.score(inputs[1200:] / scale - 5, labels[1200:]) - 0.05
    assert [notice.text for notice in history.notices if notice.level == "warning"] == []
    statement = "adapted to the scale of the 48 inputs" if scale > 1 else "The clip norm and the learning rate start at"
    assert any(statement in notice.text for notice in history.notices)
    assert "ε = 8" in history.privacy or "ε = 7.99" in history.privacy


@pytest.mark.slow
def test_the_mean_predicted_risk_of_a_rare_outcome_is_the_observed_rate():
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(1200, 3, generator=generator)
    events = (torch.rand(1200, generator=generator) < (inputs @ torch.tensor([0.55, 0.7, 0.5]) - 2.8).sigmoid()).float()
    modules = [simulate(lambda: nn.Linear(3, 1), BinaryLoss(), inputs, events, 3.0)[0] for _ in range(12)]
    predicted = np.mean([float(module(inputs).sigmoid().mean()) for module in modules])
    assert predicted == pytest.approx(float(events.mean()), rel=0.15)


@pytest.mark.slow
def test_a_regression_learns_a_target_in_the_thousands():
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(1200, 3, generator=generator)
    targets = 3000 + inputs @ torch.tensor([900.0, -400.0, 0.0]) + 300 * torch.randn(1200, generator=generator)
    module, _ = simulate(lambda: nn.Linear(3, 1), RegressionLoss(), inputs, targets)
    assert float((module(inputs)[:, 0] - targets).square().mean().sqrt()) < 0.6 * float(targets.std())


@pytest.mark.slow
@pytest.mark.usefixtures("noise_limit")
def test_the_run_warns_of_drowned_gradients_and_of_a_learning_rate_from_plain_training():
    inputs, labels = make_embeddings()

    def wide():
        return nn.Sequential(nn.Linear(48, 1000), nn.ReLU(), nn.Linear(1000, 5))

    _, history = simulate(wide, ClassificationLoss(), inputs, labels, 0.5, training={"steps": 1, "learning_rate": 1e-4})
    (warning,) = [notice.text for notice in history.notices if notice.code == "algorithm_warning"]
    assert "noise_limit" in {notice.code for notice in history.notices}
    assert "times the automatic one" in warning


def test_a_long_step_reports_while_it_runs(monkeypatch):
    monkeypatch.setattr("foedus.client_sdk.dpsgd.batching.feed.CHECK_SECONDS", 0.0)
    labels, reports = torch.arange(40) % 2, []
    task = make_task(lambda: nn.Linear(2, 2), ClassificationLoss(), torch.randn(40, 2), labels, examples_at_once=4)
    task.private_terms(make_job(1))
    task.train_privately(task.initial(0), replace(make_job(1), report=reports.append))
    assert reports.count(0) >= 10


@pytest.mark.parametrize("change", [0.01, 1.0])
def test_a_persons_opposite_labels_do_not_shrink_the_measured_scales(change):
    """Each person has one visit of each class, so their mean error is nearly zero. The visits differ by ``change``."""
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(1000, 16, generator=generator).repeat_interleave(2, 0)
    inputs += change * torch.randn(2000, 16, generator=generator)
    rows, loss = [(x, index % 2, index // 2) for index, x in enumerate(inputs)], ClassificationLoss()

    def build_model():
        model = nn.Linear(16, 2)
        nn.init.normal_(model.weight, std=1e-3)
        nn.init.zeros_(model.bias)
        return model

    task = TorchTask(
        name="a", model=build_model, loss=loss, example_losses=loss.per_example, train_data=lambda: rows, person=2
    )
    start = task.initial(0)
    extras = task.train_privately(start, make_job(1)).extras
    scales = estimate_scales(find_structure(start.layout), None, extras[STATISTICS], extras[NOISE][0])
    assert scales.norms["error"] == pytest.approx(np.hypot(0.5, 0.5), rel=0.15)
    assert scales.norms["head"] == pytest.approx(4 * np.sqrt(1 + change**2 / 2), rel=0.15)
