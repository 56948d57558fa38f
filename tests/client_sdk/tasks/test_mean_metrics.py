"""Private evaluation reports the metrics that are means over examples, whatever their names."""

import math
from contextlib import suppress
from dataclasses import replace

import foedus
import pytest
import torch
from foedus import PooledMetrics, TorchTask
from foedus.client_sdk.config.data_rules import DataNotes
from foedus.client_sdk.tasks.survey import describe_metrics
from foedus.client_sdk.trainer.evaluation import evaluate_task, find_private_obstacle
from foedus.errors import ConfigError, FoedusError
from foedus.plan import Evaluation
from opt_outs import OPEN_POLICY, PLAIN
from sklearn import metrics as sk
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]


def normal(*shape, seed=0):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


X, Y = normal(24, 4), normal(24, seed=1)
LABELS = (Y > 0.3).long()


def make_task(score, model=lambda: nn.Linear(4, 1), x=X, y=Y, **options):
    def metrics(module, batches):
        outputs, targets = zip(*((module(batch[0]), batch[1]) for batch in batches), strict=True)
        return score(torch.cat(outputs).squeeze(1), torch.cat(targets))

    fields = {
        "loss": lambda module, batch: module(batch[0]).tanh().square().mean(),
        "train_data": lambda: TensorDataset(x + 1, y),
        "test_data": lambda: TensorDataset(x, y),
        "metrics": metrics,
    }
    return TorchTask(name="toy", model=model, **fields | options)


def list_released(task):
    """Return the names that private evaluation reports, after comparing their values with the exact ones."""
    model = task.initial(0)
    exact = task.evaluate(model).metrics
    privacy = {"bounds": dict.fromkeys(exact, (0, 8)), "noise_multiplier": 0.001}
    found = dict(evaluate_task(task, model, Evaluation(privacy=privacy), 1).metrics)
    del found["loss"]
    assert found == pytest.approx({name: exact[name] for name in found}, abs=0.01)
    return set(found)


def score_errors(outputs, targets):
    errors = (outputs - targets).abs()
    return {
        "map_mae": errors.mean(),
        "auc_hit": (errors < 1).float().mean(),
        "rms_error": errors.square().mean().sqrt(),
        "offset": (errors + 1e4).square().mean().sqrt(),
        "fit": 1 - errors.square().mean() / targets.float().var(),
        "typical": errors.quantile(0.5),
        "trimmed": errors.sort().values[: len(errors) - len(errors) // 10].mean(),
        "worst": errors.max(),
        "total": errors.sum(),
        "surprise": errors.mean().exp(),
        "bias": (outputs - targets).mean().abs(),
    }


def score_classes(logits, labels):
    predicted, positive = logits >= 0, labels == 1
    hits = (predicted == positive).float()
    flagged = logits.sigmoid() > 0.1
    return {
        "f1_x": hits.mean(),
        "rounded": round(float(hits.mean()), 2),
        "ranking": (logits[positive][:, None] > logits[~positive]).float().mean().nan_to_num(0.5),
        "harmonic": 2 * (predicted & positive).sum() / (predicted.sum() + positive.sum() + 1e-9),
        "yield": (predicted & positive).sum() / predicted.sum().clamp(min=1),
        "screening": (flagged & positive).sum() / flagged.sum().clamp(min=1),
        "found": hits[positive].mean(),
        "accuracy": torch.stack([hits[positive].mean(), hits[~positive].mean()]).nanmean(),
    }


def make_linear(width, scale, bias):
    layer = nn.Linear(width, 1)
    layer.weight.data *= scale
    layer.bias.data.fill_(bias)
    return layer


class TwoHeads(nn.Module):
    def __init__(self):
        super().__init__()
        self.risk, self.stay = make_linear(4, 1, 30), nn.Linear(4, 1)

    def forward(self, x):
        return (self.risk(x), self.stay(x))[0]


@pytest.mark.parametrize("batch_size", [1, 3, 256])
def test_regression(batch_size):
    assert list_released(make_task(score_errors, evaluation_batch_size=batch_size)) == {"map_mae", "auc_hit"}


@pytest.mark.parametrize("dtype", [torch.int64, torch.float32])
@pytest.mark.parametrize(("width", "scale", "bias"), [(4, 1, 0), (1, 1, 30), (13, 1, -30), (30, 0, 0)])
def test_classification_even_if_the_model_predicts_one_class(width, scale, bias, dtype):
    task = make_task(score_classes, lambda: make_linear(width, scale, bias), normal(24, width), LABELS.to(dtype))
    assert list_released(task) == {"f1_x", "rounded"}


@pytest.mark.sample
def test_predictions_in_large_units():
    task = make_task(lambda outputs, targets: score_errors(outputs + 80, targets), y=Y + 80)
    assert list_released(task) - {"auc_hit"} == {"map_mae"}


@pytest.mark.parametrize("width", [2, 3, 8])
def test_a_deeper_model(width):
    def build():
        return nn.Sequential(nn.Linear(width, 32), nn.ReLU(), nn.Linear(32, 8), nn.ReLU(), nn.Linear(8, 1))

    assert list_released(make_task(score_classes, build, normal(24, width), LABELS.float())) == {"f1_x", "rounded"}


def test_a_head_that_does_not_run_last():
    assert list_released(make_task(score_classes, TwoHeads, y=LABELS)) == {"f1_x", "rounded"}


@pytest.mark.parametrize("num_classes", [10, 1000])
def test_many_classes(num_classes):
    def score(logits, labels):
        return {f"top{k}": (logits.topk(k).indices == labels[:, None]).any(1).float().mean() for k in (1, 5)}

    assert list_released(make_task(score, lambda: nn.Linear(4, num_classes), y=LABELS)) == {"top1", "top5"}


@pytest.mark.parametrize("dtype", [torch.int64, torch.float32])
def test_dice_per_image_is_a_mean_but_global_dice_is_not(dtype):
    def score(logits, masks):
        overlap, size = ((logits > 0) * masks).sum((1, 2)), ((logits > 0) + masks).sum((1, 2))
        return {"each": (2 * overlap / (size + 1e-6)).mean(), "all": 2 * overlap.sum() / size.sum()}

    masks = (normal(24, 48, 48) > Y[:, None, None]).to(dtype)
    task = make_task(score, lambda: nn.Conv2d(1, 1, 3, padding=1), normal(24, 1, 48, 48), masks)
    assert list_released(task) == {"each"}


@pytest.mark.parametrize("padding", [0, -100])
def test_accuracy_per_sequence_is_a_mean_but_token_accuracy_is_not(padding):
    def score(logits, labels):
        kept = labels != padding
        hits = (logits.argmax(2) == labels) & kept
        return {"tokens": hits.sum() / kept.sum(), "sequences": (hits.sum(1) / kept.sum(1).clamp(min=1)).mean()}

    tokens = normal(24, 12).abs().long() + 1
    labels = tokens.masked_fill(torch.arange(12) > torch.arange(24)[:, None], padding)
    task = make_task(score, lambda: nn.Sequential(nn.Embedding(9, 8), nn.Linear(8, 9)), tokens, labels)
    assert list_released(task) == {"sequences"}


def test_extra_metrics_are_tested_beside_pooled_ones():
    task = make_task(score_errors, y=LABELS)
    task = replace(task, metrics=PooledMetrics("binary", extra=task.metrics))
    outline = task.outline_evaluation()
    names = ("accuracy", "global/map_mae", "global/rms_error")
    assert list(map(outline.is_non_mean, names)) == [False, False, True]
    assert not find_private_obstacle(task, Evaluation(metric="auc"), probe=True)


def score_codes(outputs, codes):
    errors = (outputs - torch.tensor([{70: 0, 71: 1}[int(code)] for code in codes])).abs()
    return {"accuracy": (errors < 0.5).float().mean(), "mae": errors.mean(), "rmse": errors.square().mean().sqrt()}


@pytest.mark.sample
def test_one_line_declares_metrics_that_reject_synthetic_values():
    task = make_task(score_codes, y=LABELS + 70)
    assert list_released(task) == {"accuracy"}
    assert "mean_metrics=" in describe_metrics(task).questions[0]
    assert "mean_metrics" in find_private_obstacle(task, Evaluation(metric="mae"), probe=True)
    declared = replace(task, mean_metrics=["accuracy", "mae"])
    assert list_released(declared) == {"accuracy", "mae"}
    assert describe_metrics(declared) == DataNotes()
    with pytest.raises(ConfigError, match="list of names"):
        replace(task, mean_metrics="mae")


def test_the_answer_to_a_question_keeps_the_tested_means():
    notes = describe_metrics(make_task(lambda out, y: {"a": out.mean(), "b": (y > 1e9).float().mean(), "c": y.max()}))
    assert notes.facts[0].endswith("omits b, c.")
    assert notes.questions[0].endswith('mean_metrics=["a", "b"]')


def test_a_model_that_samples_keeps_its_accuracy():
    class Sampling(nn.Linear):
        def forward(self, x):
            return super().forward(x + torch.randn_like(x))

    task = make_task(lambda out, y: {"accuracy": ((out > 0) == y).float().mean()}, lambda: Sampling(4, 1), y=LABELS)
    assert not task.outline_evaluation().is_non_mean("accuracy")


def test_a_function_that_raises_on_one_example_is_an_obstacle():
    task = make_task(lambda out, y: {"nll": sk.log_loss(y, out.sigmoid())}, y=LABELS)
    assert "raises on single examples" in find_private_obstacle(task, Evaluation(), probe=True)


def test_a_site_without_held_out_examples_agrees_with_the_others():
    assert describe_metrics(make_task(score_errors, test_data=list)) == describe_metrics(make_task(score_errors))


@pytest.mark.sample
def test_the_probe_sees_no_value_of_a_record_and_runs_once():
    def record(x, y, repeats):
        seen = []
        task = make_task(lambda out, y: seen.append((out.tolist(), y.tolist())) or {"a": y.mean()}, x=x, y=y)
        for _ in range(repeats):
            describe_metrics(task)
        return seen

    assert record(X, Y, 1) == record(X[:7] * math.inf, Y[:7] + 5, 2) != []


def test_the_probe_leaves_a_shared_module_unchanged():
    module = make_linear(4, 0, 0)
    describe_metrics(make_task(score_errors, lambda: module))
    assert not module(X).any()


def test_sites_refuse_an_omitted_selection_metric_before_any_charge():
    task = make_task(score_errors)
    plan = PLAIN | {"rounds": 2, "privacy": {"target_epsilon": 4.0}, "evaluation": {"metric": "rms_error"}}
    with foedus.local_federation({"a": task}, policy=OPEN_POLICY | {"max_epsilon": 8.0}) as federation:
        run = federation.client.submit(plan, task)
        with suppress(FoedusError):
            federation.client.wait(run)
        reason = federation.client.show(run).reason
    assert "mean_metrics" in reason
    assert "No site has trained or been charged" in reason


def test_lightning_and_torchmetrics():
    lightning, tm = pytest.importorskip("lightning"), pytest.importorskip("torchmetrics")

    class Risk(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = nn.Linear(4, 2)
            self.scores = nn.ModuleDict({"f1_x": tm.Accuracy("binary"), "a": tm.AUROC("binary")})

        def training_step(self, batch):
            return functional.cross_entropy(self.layer(batch[0]), batch[1], torch.tensor([1.0, 5.0]))

        def validation_step(self, batch):
            logits = self.layer(batch[0])
            for name, metric in self.scores.items():
                metric.update(logits.softmax(1)[:, 1], batch[1])
                self.log(name, metric)
            self.log("b", tm.functional.f1_score(logits.argmax(1), batch[1], "binary"))
            self.log("c", logits.mean(), reduce_fx="max")
            self.log("d", tm.functional.accuracy(logits[:, 1], batch[1], "binary"))
            self.log("val_loss", self.training_step(batch))

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.5)

    loader = DataLoader(TensorDataset(X, LABELS), 8)
    notes = describe_metrics(foedus.from_lightning(Risk, (loader, loader)))
    assert notes.facts[0].endswith("omits a, b, c, d.")
    assert list_released(foedus.from_lightning(Risk, (loader, loader), mean_metrics=["f1_x"])) == {"f1_x"}


def test_trainer_with_sklearn_metrics(tmp_path):
    hf = pytest.importorskip("transformers")

    def compute_metrics(result):
        pair = result.label_ids, result.predictions.argmax(1)
        return {"f1": sk.f1_score(*pair, average="micro"), "score": sk.f1_score(*pair, average="macro")}

    config = hf.BertConfig(
        vocab_size=30, hidden_size=16, num_hidden_layers=1, num_attention_heads=2, intermediate_size=16, num_labels=3
    )
    rows = [{"input_ids": [n, 5, 6, 7], "attention_mask": [1] * 4, "labels": n % 3} for n in range(24)]
    trainer = hf.Trainer(
        hf.BertForSequenceClassification(config),
        hf.TrainingArguments(tmp_path, report_to=[], use_cpu=True),
        train_dataset=rows,
        eval_dataset=rows,
        compute_metrics=compute_metrics,
    )
    assert list_released(foedus.from_trainer(trainer)) == {"f1"}
