"""One more record changes no bit of another's gradient or metrics, with weights that amplify rounding."""

import math
from contextlib import nullcontext

import foedus
import numpy as np
import pytest
import torch
from foedus.client_sdk.data.people.identifiers import group_by_person
from foedus.client_sdk.dpsgd.build import build_dp_sgd
from foedus.client_sdk.dpsgd.encoder_cache.store import OutputStore
from foedus.client_sdk.dpsgd.loss.losses import Losses
from foedus.client_sdk.dpsgd.paths.clipper import GraphClipper
from foedus.client_sdk.dpsgd.ranks import Ranks
from foedus.client_sdk.dpsgd.runner import Runner
from foedus.client_sdk.dpsgd.units import UnitClipper
from foedus.client_sdk.task import DpSgdParameters
from foedus.client_sdk.tasks import mapped_evaluation
from foedus.client_sdk.training.loading import CPU, Batches
from foedus.plan import ExamplePrivacy
from torch import nn
from torch.nn import functional
from torch.nn.utils.rnn import pad_sequence
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.data import default_collate

COUNT, BATCH_SIZE, STEPS, WIDTH = 96, 40, 9, 11


class UnevenKernels(TorchDispatchMode):
    """Rounds a matrix product by its number of rows and by the row, as real kernels do on some machines."""

    def __torch_dispatch__(self, func, _types, args=(), kwargs=None):
        with torch._C.DisableTorchFunction():
            result = func(*args, **(kwargs or {}))
            if func in (torch.ops.aten.mm.default, torch.ops.aten.addmm.default):
                result *= 1 + 2.0**-22 * (torch.arange(len(result))[:, None] % 2 + len(result) % 7)
        return result


class FixedSecret(Ranks):
    def draw_secret(self):
        return bytes(32)


def build_cancelling_layers(width=WIDTH, hidden=16):
    """The last hidden unit cancels the others, so that the first logit consists of rounding error."""
    model = nn.Sequential(nn.Linear(width, hidden), nn.ReLU(), nn.Linear(hidden, 2))
    with torch.no_grad():
        model[0].weight[-1], model[0].bias[:] = model[0].weight[:-1].mean(0), 10
        model[2].weight[0], model[2].weight[1], model[2].bias[:] = 1e4, 0, 0
        model[2].weight[0, -1] = -1e4 * (hidden - 1)
    return model


class MeanOfSteps(nn.Module):
    def __init__(self):
        super().__init__()
        self.steps, self.head = nn.Linear(WIDTH, 7), build_cancelling_layers(7)

    def forward(self, series):
        is_step = (series != 0).any(2, keepdim=True)
        return self.head((self.steps(series).tanh() * is_step).sum(1) / is_step.sum(1))


def build_cached():
    encoder = nn.Sequential(nn.Linear(WIDTH, 400), nn.Tanh(), nn.Linear(400, 300)).requires_grad_(False)
    return nn.Sequential(encoder, build_cancelling_layers(300))


def pad(examples):
    series, labels = zip(*examples, strict=True)
    return pad_sequence(series, batch_first=True), torch.tensor(labels)


def classify(model, batch):
    return functional.cross_entropy(model(batch[0]), batch[1])


def classify_rarely_twice(model, batch):
    """No synthetic example takes the second branch."""
    if batch[0].min() > -1.5 or batch[0].max() > 1.5:
        return classify(model, batch)
    return classify(model, batch) + classify(model, (batch[0] / 2, batch[1]))


def draw_row():
    return torch.randn(WIDTH)


def draw_series():
    return torch.randn(int(torch.randint(2, 14, ())), WIDTH)


PROGRAMS = {
    "table": (build_cancelling_layers, draw_row, classify, default_collate),
    "dropout": (lambda: nn.Sequential(nn.Dropout(0.2), build_cancelling_layers()), draw_row, classify, default_collate),
    "branch": (build_cancelling_layers, draw_row, classify_rarely_twice, default_collate),
    "sequences": (MeanOfSteps, draw_series, classify, pad),
    "cache": (build_cached, draw_row, classify, default_collate),
    "people": (lambda: build_cancelling_layers(hidden=1600), draw_row, classify, default_collate),
}
ADDED = {
    "ordinary": lambda values: (values, 1),
    "nan": lambda values: (values * math.nan, 0),
    "bad label": lambda values: (values, 9),
    "other shape": lambda values: (values[:1], 0),
}


def build_study(name, added, seed):
    """Return a model and its data. The first record is the one that is added."""
    build, draw, loss, collate = PROGRAMS[name]
    torch.manual_seed(seed)
    records = [ADDED[added](draw()), *((draw(), number % 2) for number in range(1, COUNT))]
    return build(), records, loss, collate


def collect_gradients(monkeypatch, name, added, seed, *, is_sampled):
    """Return the bytes of each privacy unit's gradient in each step."""
    model, records, loss, collate = build_study(name, added, seed)
    people = group_by_person(index // 3 for index in range(COUNT)) if name == "people" else None
    num_units, size = (len(people), 12) if people else (COUNT, BATCH_SIZE)
    terms = DpSgdParameters(ExamplePrivacy(noise_multiplier=1.0), num_units, size, STEPS, 1.0)
    options = {"at_once": None, "num_fitting": 16 if is_sampled else None, "scales_loss": False, "tuning": None}
    data, store = Batches(records, size, collate, CPU), OutputStore(1 << 26)
    method = build_dp_sgd(
        Runner(model), FixedSecret(), data, Losses(loss, None), terms, seed=0, people=people, store=store, **options
    )
    found, rows, add, clip = {}, [], UnitClipper.add_graph, GraphClipper.clip

    def add_pass(units, engine, part, bound):
        rows[:] = zip(part.members, part.slots, strict=True)
        return add(units, engine, part, bound)

    def clip_rows(clipper, gradients, num_rows, bound):
        if bound.is_filled_B is not None:
            values = torch.cat([one.materialise().reshape(num_rows, -1) for one in gradients.values()], 1)
            units = zip(sample, range(num_rows), strict=False) if people else rows
            for unit, row in units:
                if bound.is_filled_B[row]:
                    assert (step, int(unit)) not in found
                    found[step, int(unit)] = values[row].numpy().tobytes()
        return clip(clipper, gradients, num_rows, bound)

    random = np.random.default_rng(seed)
    with monkeypatch.context() as patch:
        patch.setattr(UnitClipper, "add_graph", add_pass)
        patch.setattr(GraphClipper, "clip", clip_rows)
        for step in range(STEPS):
            sample = np.sort(random.choice(np.arange(1, num_units), size - 4 + step, replace=False))
            sample = np.append(0, sample) if is_sampled else sample
            method.differentiate(step, sample)
    return {key: values for key, values in found.items() if key[1]}


@pytest.mark.parametrize("kernels", [nullcontext, UnevenKernels])
@pytest.mark.parametrize(
    ("name", "added"),
    [("table", added) for added in ADDED]
    + list(zip(list(PROGRAMS)[1:], ("ordinary", "bad label", "other shape", "nan", "bad label"), strict=True)),
)
def test_a_record_changes_no_bit_of_another_gradient(monkeypatch, name, added, kernels):
    seed = len(name + added)
    with kernels():
        without, beside = (collect_gradients(monkeypatch, name, added, seed, is_sampled=one) for one in (False, True))
    assert len(without) == STEPS * (12 if name == "people" else BATCH_SIZE)
    assert len(set(without.values())) > 20
    assert [key for key, values in without.items() if values != beside[key]] == []


@pytest.mark.parametrize("kernels", [nullcontext, UnevenKernels])
@pytest.mark.parametrize("name", ["table", "branch", "sequences", "cache"])
def test_a_record_changes_no_bit_of_another_metric(monkeypatch, name, kernels):
    monkeypatch.setattr(mapped_evaluation.secrets, "randbits", lambda _bits: 1)
    results = []
    for added in ADDED:
        model, records, loss, collate = build_study(name, added, 0)
        task = foedus.TorchTask(
            name="t",
            model=lambda model=model: model,
            loss=loss,
            train_data=lambda records=records: records[1:],
            test_data=lambda records=records: records,
            collate=collate,
        )
        initial = task.initial(0)
        with kernels():
            results.append([metrics["loss"] for metrics in list(task.evaluate_examples(initial))[1:]])
    assert len(set(results[0])) > 2
    assert results[1:] == results[:1] * 3
