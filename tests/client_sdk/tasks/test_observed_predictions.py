"""Reading scores and labels from a task's loss."""

import pytest
import torch
from foedus import PooledMetrics, TorchTask
from foedus.client_sdk.dpsgd.tracing.recording import get_recorder
from foedus.client_sdk.tasks.observed_predictions import find_pooled_metrics
from foedus.client_sdk.tasks.survey import survey_task
from foedus.metrics.predictions import CountedMetrics
from sklearn import metrics as reference
from torch.nn import functional as F  # noqa: N812

INPUTS = torch.randn(24, 3, generator=torch.Generator().manual_seed(0))
LABELS = (INPUTS[:, 0] > 0).long()
bce = F.binary_cross_entropy_with_logits


def make_task(loss, **options):
    examples = list(zip(INPUTS, LABELS, strict=True))
    return TorchTask(
        name="toy",
        model=lambda: torch.nn.Linear(3, 3),
        loss=lambda model, batch: loss(model(batch[0]), *batch),
        train_data=lambda: examples,
        test_data=lambda: examples,
        **options,
    )


def find(task, module):
    return find_pooled_metrics(task, module, task.test_batches(task.test_data(), torch.device("cpu")))


ACCEPTED = {
    "module": ("multiclass", lambda out, x, y: torch.nn.CrossEntropyLoss(label_smoothing=0.1)(out, y)),
    "keywords": ("multiclass", lambda out, x, y: F.nll_loss(target=y, input=out.log_softmax(1))),
    "unreduced": ("multiclass", lambda out, x, y: F.cross_entropy(out, y, reduction="none").square().mean()),
    "squeezed": ("binary", lambda out, x, y: bce(out[:, :1].squeeze(), y.type_as(out))),
    "probabilities": ("binary", lambda out, x, y: F.binary_cross_entropy(out[:, 0].sigmoid(), y.float())),
    "findings": ("multilabel", lambda out, x, y: bce(out, F.one_hot(y, 3).float())),
    "huber": ("regression", lambda out, x, y: F.huber_loss(out[:, 0], y.float())),
    "smooth-l1": ("regression", lambda out, x, y: F.smooth_l1_loss(out[:, 0], y.float())),
    "swapped": ("regression", lambda out, x, y: F.l1_loss(y.float(), out[:, 0])),
}
REJECTED = {
    "contrastive": lambda out, x, y: F.cross_entropy(out @ x.T, torch.arange(len(x))),
    "autoencoder": lambda out, x, y: bce(out, x.clamp(0, 1)),
    "tokens": lambda out, x, y: F.cross_entropy(out.repeat(4, 1), y.repeat(4)),
    "two-losses": lambda out, x, y: F.cross_entropy(out, y) + F.mse_loss(out[:, 0], y.float()),
    "soft-labels": lambda out, x, y: F.cross_entropy(out, F.one_hot(y, 3).float().softmax(1)),
    "teacher": lambda out, x, y: bce(out[:, 0], (y + x[:, 0].sigmoid()) / 2),
    "pseudo-labels": lambda out, x, y: F.cross_entropy(out, out.argmax(1)),
    "bootstrapped": lambda out, x, y: F.mse_loss(out[:, 0], y + out[:, 1].detach()),
    "label-in-scores": lambda out, x, y: F.cross_entropy(out - F.one_hot(y, 3), y),
    "swapped": lambda out, x, y: bce(y.float(), out[:, 0].sigmoid()),
    "broadcast": lambda out, x, y: F.mse_loss(out[:, :1], y.float()),
    "masked": lambda out, x, y: (F.cross_entropy(out, y.clamp(min=0), reduction="none") * (y >= 0)).mean(),
    "maximised": lambda out, x, y: -F.cross_entropy(out, y),
}


@pytest.mark.parametrize(("kind", "loss"), ACCEPTED.values(), ids=ACCEPTED)
def test_an_ordinary_loss_shows_each_prediction_once(kind, loss):
    task = make_task(loss)
    module = task.fresh()
    pooled = find(task, module)
    assert pooled.kind == kind
    assert torch.equal(module.weight, task.fresh().weight)
    assert set(pooled.predict(module, (INPUTS, LABELS))[1].flatten().tolist()) == {0, 1}
    for example in task.evaluate_examples(task.initial(0)):
        assert (list(example), example.layout, example.source[0].totals_3[0]) == (["loss"], pooled.layout, 1)
    assert not isinstance(task.evaluate(task.initial(0)).metrics, CountedMetrics)


@pytest.mark.parametrize("loss", REJECTED.values(), ids=REJECTED)
def test_other_losses_show_nothing(loss):
    task = make_task(loss)
    assert find(task, task.fresh()) is None


def test_ignored_labels_are_not_counted_and_need_no_further_pass():
    calls = []

    def loss(out, _x, y):
        calls.append(get_recorder() is not None)
        return F.cross_entropy(out, y, ignore_index=0, reduction="sum")

    task = make_task(loss)
    model = task.initial(0)
    list(task.evaluate_examples(model))  # with the trials
    calls.clear()
    table = sum(example.source[0].table for example in task.evaluate_examples(model))
    predicted = task.load_module(model)(INPUTS).argmax(1)
    assert (table == reference.confusion_matrix(LABELS, predicted, labels=range(3), sample_weight=LABELS)).all()
    assert set(calls) == {True}  # no example runs alone


def test_a_lack_of_memory_is_not_taken_for_a_lack_of_predictions():
    def loss(*_):
        raise torch.OutOfMemoryError

    task = make_task(loss)
    with pytest.raises(torch.OutOfMemoryError):
        find(task, task.fresh())
    assert "predictions could not be examined (OutOfMemoryError)" in survey_task(task).notes.facts[-1]


def test_the_survey_lists_the_counts_or_gives_the_fix():
    assert "noisy counts: a confusion matrix" in survey_task(make_task(ACCEPTED["module"][1])).notes.facts[-1]
    assert "metrics=PooledMetrics" in survey_task(make_task(REJECTED["two-losses"])).notes.facts[-1]


def test_a_declared_regression_matches_scikit_learn():
    outputs, targets = [1.0, -90.0, 3.0], [2.0, -100.0, 3.5]
    found = PooledMetrics("regression").compute([*outputs, 0.0], [*targets, float("nan")])
    assert found["mae"] == pytest.approx(reference.mean_absolute_error(targets, outputs))
    assert found["mse"] == pytest.approx(reference.mean_squared_error(targets, outputs))
