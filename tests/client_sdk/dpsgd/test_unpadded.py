"""A run with DP-SGD evaluates examples as it trains on them: without padding to each other's length."""

import logging
from dataclasses import replace

import foedus
import pytest
import torch
from foedus import TorchTask
from foedus.client_sdk.trainer.evaluation import evaluate_task
from foedus.metrics.layout import Counts
from torch import nn
from torch.nn.functional import binary_cross_entropy_with_logits as bce
from torch.nn.functional import mse_loss
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader

DRAW = torch.Generator().manual_seed(0)
SERIES = [(torch.randn(length, 2, generator=DRAW), float(length % 2)) for length in (3, 3, 5, 2, 2, 2, 4, 3, 6)]


def collate(rows):
    return pad_sequence([row[0] for row in rows], batch_first=True), torch.tensor([row[1] for row in rows])


def predict(model, series):
    return model(series[:, -1])


def measure(model, batches):
    outputs = torch.cat([predict(model, series)[:, 0] for series, _ in batches])
    return {"in_order": float(outputs @ torch.arange(len(outputs)).float())}


TASK = TorchTask(
    name="last",
    model=lambda: nn.Linear(2, 1),
    loss=lambda model, batch: mse_loss(predict(model, batch[0])[:, 0], batch[1]),
    collate=collate,
    train_data=lambda: SERIES,
    test_data=lambda: SERIES,
    metrics=measure,
)


def by_hand(model, *, padded=False):
    weight, bias = (torch.tensor(model.arrays()[name]) for name in ("weight", "bias"))
    lasts = torch.stack([series[-1] * (not padded or len(series) == 6) for series, _ in SERIES])
    outputs, targets = lasts @ weight[0] + bias, torch.tensor([target for _, target in SERIES])
    return {"loss": float(mse_loss(outputs, targets)), "in_order": float(outputs @ torch.arange(9.0))}


def evaluate(task):
    measured = evaluate_task(task, TASK.initial(0), None, 1, dp_sgd=True)
    assert measured.num_examples == len(SERIES)
    return measured.metrics


@pytest.mark.parametrize("privacy", [{"privacy": {"unit": "example", "noise_multiplier": 1.0}}, {}])
def test_only_a_run_with_dp_sgd_is_evaluated_without_padding(privacy):
    task = replace(TASK, train_data=lambda: [(series[:2] + 1, target) for series, target in SERIES])
    history = foedus.simulate({"a": task}, rounds=1, training={"steps": 1}, **privacy)
    assert history.rounds[-1].metrics == pytest.approx(by_hand(history.model, padded=not privacy), rel=1e-5)


def test_a_data_loader_is_evaluated_without_padding():
    task = replace(TASK, test_data=lambda: DataLoader(SERIES, 4, collate_fn=collate))
    assert evaluate(task) == pytest.approx(by_hand(TASK.initial(0)), rel=1e-5)


def test_a_collate_function_that_mixes_examples_sees_one_at_a_time():
    def scale_by_size(rows):
        series, targets = collate(rows)
        return series * len(rows), targets

    assert evaluate(replace(TASK, collate=scale_by_size)) == pytest.approx(by_hand(TASK.initial(0)), rel=1e-5)


def test_examples_of_one_shape_stay_in_one_batch():
    task = replace(TASK, test_data=lambda: SERIES[:1] * 9, metrics=lambda _model, batches: {"batches": len(batches)})
    assert evaluate(task)["batches"] == 1


def test_a_bare_squeeze_works_for_means_and_is_reported_for_counts(caplog):
    def squeezed(reduce):
        return replace(TASK, metrics=lambda m, bs: {"out": reduce(torch.cat([predict(m, s).squeeze() for s, _ in bs]))})

    model = TASK.initial(0)
    with caplog.at_level(logging.WARNING):
        assert evaluate(squeezed(torch.mean))["loss"] == pytest.approx(by_hand(model)["loss"])
        assert not caplog.messages
        assert evaluate(squeezed(len)) == pytest.approx({"loss": by_hand(model, padded=True)["loss"], "out": 9})
    assert caplog.messages == ["evaluation_padded"]


def test_repeated_examples_count_once_in_the_pooled_metrics():
    pooled = foedus.PooledMetrics("binary", predict=lambda model, batch: (predict(model, batch[0]), batch[1]))
    whole = replace(TASK, metrics=pooled)
    squeezed = replace(whole, loss=lambda model, batch: bce(predict(model, batch[0]).squeeze(), batch[1]))
    expected, found = (
        Counts.from_text(evaluate_task(task, TASK.initial(0), None, 1, dp_sgd=True).counts)
        for task in (whole, squeezed)
    )
    assert found.layout.split(found.values_K)[0]["table"].sum() == len(SERIES)
    assert abs(found.values_K - expected.values_K).max() <= 1
