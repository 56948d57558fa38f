"""Class weights must be public, and change the clipping only if they weight the whole loss."""

import traceback
from dataclasses import replace
from functools import partial

import foedus
import numpy as np
import pytest
import torch
from foedus.client_sdk.config.data_rules import DataNotes
from foedus.client_sdk.losses import BinaryLoss
from foedus.client_sdk.task import TrainingJob
from foedus.client_sdk.tasks.entry import load_task
from foedus.client_sdk.trainer.evaluation import find_private_obstacle
from foedus.core.parameters import use_parameters
from foedus.errors import CannotLearn
from foedus.plan import Evaluation, ExamplePrivacy, LocalTraining
from torch.nn import functional

CLIP_NORM = 0.05
# There are 5 positive records in 100. A blanked record is not counted, and has no gradient.
PROGRAM = """
import foedus, torch
from torch.nn.functional import binary_cross_entropy_with_logits as log_loss

features = 50 + torch.randn(100, 2, generator=torch.Generator().manual_seed(0))
labels = (torch.arange(100) < 5).float()
present = torch.arange(100) >= {blanked}
counted = (labels[present] == 0).sum() / labels[present].sum()

def losses(model, batch):
    x, y, kept = batch
    z = model(x / 500)
    weighted = log_loss(z[:, 0], y, pos_weight={weight}, reduction="none")
    plain = log_loss(z[:, 1], y, reduction="none")
    return ({loss}) * (kept >= 0)

task = foedus.TorchTask(
    name="t",
    model=lambda: torch.nn.Linear(2, 2),
    loss=lambda model, batch: losses(model, batch).mean(),
    example_losses=losses,
    train_data=lambda: torch.utils.data.TensorDataset(features, labels, present.long() - 1),
    test_data=lambda: torch.utils.data.TensorDataset(features, labels, torch.zeros(100)),
)
"""
WRITTEN = "torch.tensor(19.0)"


@pytest.fixture
def load(tmp_path):
    def load(weight=WRITTEN, loss="weighted", blanked=0, **options):
        (tmp_path / "program.py").write_text(PROGRAM.format(weight=weight, loss=loss, blanked=blanked))
        return replace(load_task("program.py:task", {}, tmp_path), **options)

    return load


def make_job(clip_norm=CLIP_NORM):
    privacy = ExamplePrivacy(noise_multiplier=1e-9, clip_norm=clip_norm)
    training = LocalTraining(steps=1, batch_size=100, learning_rate=100, optimizer="sgd")
    return TrainingJob(run="r", round=1, site="s", seed=0, training=training, privacy=privacy)


def clipped_sum(task, clip_norm=CLIP_NORM):
    start = task.initial(0)
    return start.trainable_D - task.train_privately(start, make_job(clip_norm)).model.trainable_D


def assert_share(task, share, reference=None):
    """Compare with plain autograd, where negative examples are clipped to ``share`` of the clip norm."""
    model = task.load_module(task.initial(0))
    expected = 0
    for record in task.train_data():
        parts = torch.autograd.grad((reference or task).loss(model, task.collate([record])), list(model.parameters()))
        gradient = torch.cat([part.flatten() for part in parts])
        expected += gradient * min(1, CLIP_NORM * (1 if record[1] else share) / gradient.norm())
    np.testing.assert_allclose(clipped_sum(task), expected, atol=2e-5)


def measure_sensitivity(load, weight, clip_norm=CLIP_NORM, **options):
    first, second = (clipped_sum(load(weight, blanked=blanked, **options), clip_norm) for blanked in (0, 1))
    return np.linalg.norm(first - second) / clip_norm


@pytest.mark.parametrize("parameters", [{}, {"w": 19.0}, {"class_weights": "balanced"}])
@pytest.mark.parametrize(("weight", "blanked"), [(WRITTEN, 0), ("counted", 0), ("counted", 1), ("counted", 5)])
def test_undeclared_weights_are_refused_whatever_their_values(load, weight, blanked, parameters):
    task = load(weight, blanked=blanked)
    with use_parameters(parameters), pytest.raises(CannotLearn, match="not known to be public") as caught:
        task.private_terms(make_job())
    assert "training.parameters.class_weights" in caught.value.hint
    assert "public_class_weights=True" in task.describe_class_weights().questions[0]


@pytest.mark.parametrize("options", [{}, {"example_losses": None}])
@pytest.mark.parametrize("clip_norm", [CLIP_NORM, 20.0])
def test_counted_weights_that_the_rehearsal_misses_keep_the_sensitivity(load, options, clip_norm):
    found = measure_sensitivity(load, "counted if x.min() > 20 else None", clip_norm, clip_by_class=True, **options)
    assert found == pytest.approx(measure_sensitivity(load, "None", clip_norm), rel=1e-3)
    assert found <= 1.001


def test_public_weights_keep_the_sensitivity_and_a_false_declaration_doubles_it(load):
    loss = "weighted * torch.where(y > 0, 1, -1)"  # the worst case: all gradients point the same way
    assert measure_sensitivity(load, WRITTEN, loss=loss, public_class_weights=True) == pytest.approx(1, abs=1e-3)
    assert measure_sensitivity(load, "counted", loss=loss, public_class_weights=True) == pytest.approx(2, abs=0.01)
    with use_parameters({"class_weights": 19}):
        assert measure_sensitivity(load, "counted", loss=loss) == pytest.approx(1, abs=1e-3)


@pytest.mark.parametrize("guess", [19.0, 7.0])
def test_the_server_cannot_test_a_guess_of_a_count(load, guess):
    with use_parameters({"class_weights": [guess]}):
        task = load("counted")
        assert_share(task, 1 / guess, load(f"torch.tensor({guess})"))
        assert f"[{guess:g}]. They are the plan's" in task.describe_class_weights().facts[0]
        assert not task.rehearsals.get_warnings(make_job())


@pytest.mark.parametrize(
    ("weights", "loss"),
    [([1, 19], "weighted"), (19, "weighted + log_loss(z[:, 1], y, pos_weight=torch.tensor(2.0), reduction='none')")],
)
def test_weights_of_the_plan_must_fit_one_loss(load, weights, loss):
    with use_parameters({"class_weights": weights}), pytest.raises(CannotLearn, match="cannot replace"):
        load(loss=loss).private_terms(make_job())


def test_weights_of_the_plan_that_no_loss_takes_are_reported(load):
    with use_parameters({"class_weights": 19}):
        assert "no loss function got weights" in load("None").describe_class_weights().questions[0]


def make_task(loss, model=lambda: torch.nn.Linear(2, 2), **options):
    data = torch.utils.data.TensorDataset(torch.randn(100, 2), (torch.rand(100, 2) < 0.1).float())
    return foedus.TorchTask(name="t", model=model, loss=loss, train_data=lambda: data, **options)


@pytest.mark.parametrize(
    "loss",
    [
        lambda z, y, weight: functional.multi_margin_loss(z, (y[:, 0] > 0).long(), weight=weight),
        lambda z, y, weight: torch.nn.MultiLabelSoftMarginLoss(weight.to(z))(z, y),
        lambda z, y, weight: functional.binary_cross_entropy(z.sigmoid(), y, weight / weight.sum()),
        lambda z, y, weight: functional.binary_cross_entropy_with_logits(z, y, weight.expand_as(y)),
    ],
)
def test_constant_weights_of_other_losses_need_a_declaration(loss):
    weight = torch.ones(2)  # equal counts must not change the verdict
    task = make_task(lambda model, batch: loss(model(batch[0]), batch[1], weight))
    with use_parameters({"class_weights": [1, 19]}), pytest.raises(CannotLearn, match="constant weight="):
        task.private_terms(make_job())
    replace(task, public_class_weights=True).private_terms(make_job())


def mask_in_place(y):
    weight = torch.ones(y.shape)
    weight[:, 0].mul_(~y[:, 0].isnan())
    return weight


@pytest.mark.parametrize("weigh", [lambda y: (y != -1).float(), mask_in_place, lambda y: torch.tensor(y.tolist()) + 1])
def test_weights_that_are_computed_from_the_batch_need_no_declaration(weigh):
    def loss(model, batch):
        return functional.binary_cross_entropy_with_logits(model(batch[0]), batch[1], weigh(batch[1]))

    task = make_task(loss, test_data=make_task(loss).train_data)
    task.private_terms(make_job())
    assert not find_private_obstacle(task, Evaluation(), probe=True)


def test_undeclared_weights_in_the_initial_model_are_refused():
    def build(persistent):
        model = torch.nn.Linear(2, 2)
        model.criterion = torch.nn.CrossEntropyLoss()
        model.criterion.register_buffer("weight", torch.tensor([1.0, 7.0]), persistent=persistent)
        return model

    def loss(model, batch):
        return model.criterion(model(batch[0]), (batch[1][:, 0] > 0).long())

    with use_parameters({"class_weights": [1, 19]}):
        with pytest.raises(CannotLearn, match="publish them") as caught:
            make_task(loss, partial(build, True)).private_terms(make_job())
        assert "persistent=False" in caught.value.hint
        make_task(loss, partial(build, False)).private_terms(make_job())
    make_task(loss, partial(build, True), public_class_weights=True).private_terms(make_job())


def test_weights_that_private_evaluation_cannot_use_are_refused(load):
    def find(task):
        return find_private_obstacle(task, Evaluation(), probe=True)

    task = load("None", evaluation_loss=load("counted").loss)
    assert "training.parameters.class_weights" in find(task)
    assert not find(replace(task, public_class_weights=True))
    with use_parameters({"class_weights": 7}):
        assert not find(task)
        assert "public_class_weights=True" in find(load("None", "log_loss(z[:, 0], y, counted, reduction='none')"))


@pytest.mark.parametrize("weights", [7, [1, 19]])
def test_a_declaration_cannot_override_the_plan(load, weights):
    with use_parameters({"class_weights": weights}), pytest.raises(CannotLearn, match="differ from the plan's"):
        load(public_class_weights=True).private_terms(make_job())


def test_declared_weights_are_shown(load):
    task = load(public_class_weights=True)
    with use_parameters({"class_weights": 19}):
        assert_share(task, 1 / 19)
        notes = task.describe_class_weights()
    assert "class weights [19]. The task declares" in notes.facts[0]
    assert not notes.questions


@pytest.mark.parametrize("has_metrics", [False, True])
@pytest.mark.parametrize(
    ("parameters", "is_declared", "weight"), [({}, False, 1), ({"class_weights": 7}, False, 7), ({}, True, 19)]
)
def test_private_evaluation_uses_only_public_weights(load, parameters, is_declared, weight, has_metrics):
    task = load("counted", public_class_weights=is_declared)
    if has_metrics:
        loss = task.loss
        task = replace(task, metrics=lambda model, batches: {"own": loss(model, next(iter(batches)))})
    model, (x, y, _) = task.initial(0), task.test_data().tensors
    risks = task.load_module(model)(x / 500)[:, 0].sigmoid().detach()
    expected = -weight * y * risks.log() - (1 - y) * (1 - risks).log()
    with use_parameters(parameters):
        found = list(task.evaluate_examples(model))
    for name in ["loss", "own"][: 1 + has_metrics]:
        np.testing.assert_allclose([one[name] for one in found], expected, rtol=1e-4)


def test_weights_of_a_batch_are_refused_despite_a_declaration(load):
    with pytest.raises(CannotLearn, match="from the batch"):
        clipped_sum(load("len(y) / (1 + y.sum())", public_class_weights=True))


@pytest.mark.parametrize(
    ("loss", "share"),
    [
        ("weighted", 1 / 19),
        ("weighted + 0.1 * model.weight.square().sum()", 1 / 19),
        ("weighted * (y - z[:, 0].sigmoid()).square()", 1 / 19),
        ("plain + 0.1 * weighted", 1),
        ("log_loss(z[:, 1], y, pos_weight=torch.tensor(2.0), reduction='none') + 0.1 * weighted", (1.01 / 7.61) ** 0.5),
    ],
)
@pytest.mark.parametrize("options", [{}, {"example_losses": None}])
def test_only_weights_of_the_whole_loss_change_the_clipping(load, loss, share, options):
    task = load(loss=loss, public_class_weights=True, **options)
    assert_share(task, share)
    assert ("alike" in task.describe_class_weights().facts[0]) == (share == 1)


def test_a_weighted_main_loss_with_another_term_keeps_its_weights_and_asks(load):
    loss, load = "weighted + 0.01 * plain", partial(load, public_class_weights=True)
    assert_share(load(loss=loss), 1 / 19)
    assert "part of the loss" in load(loss=loss).describe_class_weights().questions[0]
    assert_share(load(loss=loss, clip_by_class=True), 1 / 19)
    assert_share(load(loss=loss, clip_by_class=False), 1)


def test_the_traceback_of_a_simulation_shows_the_fix(load):
    with pytest.raises(foedus.FoedusError) as caught:
        foedus.simulate(load("counted"), sites=2, rounds=3, privacy={"target_epsilon": 8}, evaluation={"every": 0})
    assert "public_class_weights=True" in "".join(traceback.format_exception_only(caught.value))


def test_a_task_without_weights_has_no_notes(load):
    assert load("None").describe_class_weights() == DataNotes()


@pytest.mark.slow
def test_the_weight_of_one_finding_keeps_its_recall_and_the_risk_of_another():
    values = torch.randn(3000, 5, generator=torch.Generator().manual_seed(0))
    died = values[:, 0] + 0.7 * values[:, 4] > 2
    findings = torch.stack([died | (torch.arange(3000) % 10 == 0), died], 1).float()
    task = foedus.TorchTask(
        name="t",
        model=lambda: torch.nn.Linear(4, 2),
        loss=BinaryLoss(torch.ones(2)),
        train_data=lambda: torch.utils.data.TensorDataset(values[:, :4], findings),
    )
    plan = {"privacy": {"target_epsilon": 8.0}, "training": {"parameters": {"class_weights": [1.0, 19.0]}}}
    history = foedus.simulate({"a": task}, rounds=6, evaluation={"every": 0}, **plan)
    risks = task.load_module(history.model)(values[:, :4]).sigmoid().detach()
    assert abs(risks[:, 0].mean() - findings[:, 0].mean()) < 0.03
    assert (risks[died, 1] > 0.5).float().mean() > 0.7
