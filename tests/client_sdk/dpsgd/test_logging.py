"""A task can log its examples' values under DP-SGD, and they do not reach the gradients of other examples."""

import pytest
import torch
from foedus import TorchTask
from foedus.client_sdk.dpsgd.checks.validation import choose_path
from foedus.client_sdk.dpsgd.loading.sampling import GRAPH, LOOP
from foedus.client_sdk.dpsgd.loss.losses import Losses
from foedus.client_sdk.dpsgd.paths.clipper import GraphClipper
from foedus.client_sdk.dpsgd.step import DpSgd
from foedus.client_sdk.dpsgd.tracing.recording import get_recorder
from foedus.client_sdk.task import DpSgdParameters
from foedus.client_sdk.tasks.torch_evaluation import Evaluator
from foedus.client_sdk.training.loading import CPU, Batches
from foedus.errors import ConfigError
from foedus.plan import ExamplePrivacy
from observed_passes import find_plan, observe_passes
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import default_collate

COUNT = 9
INPUTS, LABELS = torch.randn(COUNT, 4, generator=torch.Generator().manual_seed(1)), torch.arange(COUNT) % 3
DATA = Batches(list(zip(INPUTS, LABELS, strict=True)), COUNT, default_collate, CPU)
MODEL = nn.Linear(4, 3)
OUTPUTS = MODEL(INPUTS).detach()
LOSSES = cross_entropy(OUTPUTS, LABELS, reduction="none")
HITS = OUTPUTS.argmax(1) == LABELS


def add(log, value):
    log[:] = [sum(log) + value]


# Each way to log, with the sum that all examples give.
LOGS = {
    "detached": (lambda log, loss, *_: log.append(loss.detach()), LOSSES.sum()),
    "attached": (lambda log, loss, *_: log.append(loss), LOSSES.sum()),
    "data": (lambda log, loss, *_: log.append(loss.data), LOSSES.sum()),
    "item": (lambda log, loss, *_: log.append(loss.item()), LOSSES.sum()),
    "labels": (lambda log, _loss, _out, y: log.append(y), LABELS.sum()),
    "total": (lambda log, loss, *_: add(log, loss.detach()), LOSSES.sum()),
    "classes": (lambda log, _loss, out, _y: add(log, out.argmax(1).item()), OUTPUTS.argmax(1).sum()),
    "hits": (lambda log, _loss, out, y: log.extend((out.argmax(1) == y).tolist()), HITS.sum()),
}


def make_loss(note, log):
    def compute(model, batch):
        out = model(batch[0])
        loss = cross_entropy(out, batch[1])
        note(log, loss, out, batch[1])
        return loss

    return compute


def choose(loss):
    return choose_path(MODEL, DATA, Losses(loss, None), None)


def sum_clipped(loss, path, plans):
    terms = DpSgdParameters(ExamplePrivacy(noise_multiplier=1.0, clip_norm=0.7), COUNT, COUNT, 1, 1.0)
    return DpSgd(MODEL, DATA, loss, None, terms, path.build(MODEL), path.at_once, plans=plans).sum_first_step()


def read_sum(log):
    return sum(torch.as_tensor(one).item() for one in log)


@pytest.mark.parametrize("name", LOGS)
def test_training_logs_each_example_once(name):
    (note, expected), log = LOGS[name], []
    loss, silent = make_loss(note, log), make_loss(lambda *_: None, None)
    path = choose(loss)
    plan = find_plan(MODEL, DATA, Losses(loss, None))
    assert (plan.path, "logging" in plan.reason) == (LOOP, True), plan.reason
    plans, expected_sums = {}, sum_clipped(silent, choose(silent), {})
    for _ in range(2):  # the first step also logs the synthetic examples of its trial
        log.clear()
        torch.testing.assert_close(sum_clipped(loss, path, plans), expected_sums)
    assert read_sum(log) == pytest.approx(float(expected), rel=1e-5)


@pytest.mark.parametrize("name", LOGS)
def test_private_evaluation_logs_each_example_once(name):
    (note, expected), log = LOGS[name], []
    task = TorchTask(name="t", model=lambda: MODEL, loss=make_loss(note, log), train_data=list)
    plans = {}
    for _ in range(2):  # the first evaluation also logs the synthetic examples of its trial
        log.clear()
        results = Evaluator.for_task(task).evaluate_separately(MODEL, DATA, plans=plans)
        assert [result["loss"] for result in results] == pytest.approx(LOSSES.tolist(), rel=1e-5)
    assert read_sum(log) == pytest.approx(float(expected), rel=1e-5)


def test_a_log_that_starts_in_a_later_round_gets_each_example():
    log, plans, is_verbose = [], {}, False
    loss = make_loss(lambda log, loss, *_: is_verbose and log.append(loss.detach()), log)
    path = choose(loss)
    expected = sum_clipped(loss, path, plans)
    is_verbose = True
    for _ in range(2):
        log.clear()
        torch.testing.assert_close(sum_clipped(loss, path, plans), expected)
        assert all(0 <= one < 10 for one in log)
    assert read_sum(log) == pytest.approx(float(LOSSES.sum()), rel=1e-5)


def test_a_log_of_the_weights_gets_their_value_in_each_step():
    log, model = [], nn.Linear(4, 3)
    loss = make_loss(lambda log, *_: log.append(model.weight.norm().detach()), log)
    terms = DpSgdParameters(ExamplePrivacy(noise_multiplier=1.0), COUNT, COUNT, 1, 1.0)
    step = DpSgd(model, DATA, loss, None, terms, GraphClipper(model))
    for _ in range(3):
        model.weight.data *= 2
        with observe_passes() as passes:
            step.sum_first_step()
        assert passes.paths == {GRAPH}
        assert model.weight.norm() in log


def test_two_logs_keep_the_same_length():
    def note(log, loss, _out, y):
        log["labels"].append(y)
        log["losses"].append(loss.item())

    log = {"labels": [], "losses": []}
    find_plan(MODEL, DATA, Losses(make_loss(note, log), None))
    assert len(log["labels"]) == len(log["losses"]) > 0


def test_a_loss_that_keeps_only_its_latest_values_stays_on_the_fast_path():
    def note(log, loss, out, y):
        log.update(loss=loss, out=out.data, y=y, norm=MODEL.weight.norm().detach())
        assert not torch.isnan(loss).item()

    latest = {}
    loss = make_loss(note, latest)
    path = choose(loss)
    with observe_passes(collisions=False) as passes:
        found = sum_clipped(loss, path, {})
    assert passes.paths == {GRAPH}
    torch.testing.assert_close(found, sum_clipped(make_loss(lambda *_: None, None), path, {}))


def test_a_graph_is_traced_and_checked_without_a_record_or_a_trained_weight():
    def trace(scale):
        seen, model = [], nn.Linear(4, 3)

        def loss(model, batch):
            if get_recorder().expected is None:  # a repeated trace computes nothing
                with torch._C.DisableTorchFunction(), torch._C._DisableTorchDispatch():
                    seen.append([one.tolist() for one in (*batch, model.weight)])
            return cross_entropy(model(batch[0]), batch[1])

        data = Batches([(scale * x, (y + scale) % 3) for x, y in DATA.examples], COUNT, default_collate, CPU)
        assert find_plan(model, data, Losses(loss, None)).path == GRAPH
        return seen

    assert trace(1) == trace(2) != []


@pytest.mark.parametrize("keep", [torch.Tensor.detach, torch.Tensor.item], ids=["tensor", "number"])
def test_a_loss_that_reads_its_log_is_refused(keep):
    log = [1.0]

    def normalised(model, batch):
        loss = cross_entropy(model(batch[0]), batch[1])
        scale = log[-1]
        log.append(keep(loss))
        return loss / scale

    with pytest.raises(ConfigError, match="changes from call to call"):
        choose(normalised)
