"""Private passes whose numbers of kernels and waits must not grow with the sample."""

import copy

import numpy as np
import torch
from foedus import TorchTask
from foedus.client_sdk.dpsgd.paths.clipper import GraphClipper
from foedus.client_sdk.dpsgd.precision import AutocastRunner
from foedus.client_sdk.dpsgd.step import DpSgd
from foedus.client_sdk.task import DpSgdParameters
from foedus.client_sdk.tasks.torch_evaluation import Evaluator
from foedus.client_sdk.training.loading import Batches
from foedus.plan import ExamplePrivacy
from observed_passes import observe_passes
from torch import nn
from torch.nn.utils.rnn import pack_padded_sequence, pad_sequence
from torch.utils.data import default_collate


class Recurrent(nn.Module):
    def __init__(self, kind):
        super().__init__()
        self.layer, self.head = kind(3, 4, batch_first=True), nn.Linear(4, 2)

    def forward(self, values, lengths):
        if isinstance(self.layer, nn.LSTM):
            return self.head(self.layer(values)[0][torch.arange(len(values), device=values.device), lengths - 1])
        return self.head(self.layer(pack_padded_sequence(values, lengths.cpu(), True, enforce_sorted=False))[1][0])


def pad(rows):
    sequences, labels = zip(*rows, strict=True)
    return pad_sequence(sequences, True), torch.tensor(list(map(len, sequences))), torch.tensor(labels)


def build_normalized():
    layers = nn.Conv2d(2, 4, 3), nn.BatchNorm2d(4), nn.Flatten(), nn.Linear(16, 2)
    return nn.Sequential(*layers).to(memory_format=torch.channels_last)


PROGRAMS = {
    "long lstm": (lambda: Recurrent(nn.LSTM), lambda index: torch.randn(49 + index % 16, 3), pad),
    "packed gru": (lambda: Recurrent(nn.GRU), lambda index: torch.randn(17 + index % 8, 3), pad),
    "batch norm": (build_normalized, lambda _: torch.randn(2, 4, 4), default_collate),
}


def compute_loss(model, batch):
    return nn.functional.cross_entropy(model(*batch[:-1]), batch[-1])


def count_step(device, name, size):
    """Return the counters of a later step without slot collisions, and the distance of its sum from that on a CPU."""
    from emulated_gpu import read_counters

    build, draw, collate = PROGRAMS[name]
    terms, sums = DpSgdParameters(ExamplePrivacy(noise_multiplier=1.0), size, size, 64, 1.0), []
    for place in ("cpu", device):
        torch.manual_seed(0)
        model, records = build().to(place), [(draw(index), index % 2) for index in range(size)]
        data = Batches(records, size, collate, torch.device(place))
        method = DpSgd(model, data, compute_loss, None, terms, GraphClipper(model))
        sums.append(torch.cat([value.flatten() for value in method.sum_first_step().values()]))
    for step in range(4):
        read_counters()
        with observe_passes(collisions=False, conditions=False) as passes:
            method.differentiate(step, np.arange(size))
    return read_counters() | {"passes": len(passes), "distance": float((sums[0] - sums[1]).norm() / sums[0].norm())}


def follow_changes(device, precision):
    """Change all that a captured pass reads. Return each step's distance from a CPU's, and the captured passes."""
    torch.manual_seed(0)
    records = [(torch.randint(50, (6,)), index % 2 if index != 7 else 9) for index in range(40)]
    layer = nn.TransformerEncoderLayer(32, 2, 64, batch_first=True)
    model = nn.Sequential(nn.Embedding(50, 32), layer, nn.Flatten(), nn.Linear(6 * 32, 2))
    settings, gradients = {}, []

    def loss(model, batch):
        scores = model(batch[0]).float() * settings["table"] * settings["weight"]
        return nn.functional.cross_entropy(-scores if batch[0][0, 0] < 10 else scores, batch[1])

    terms = DpSgdParameters(ExamplePrivacy(noise_multiplier=1e-9, clip_norm=0.5), 40, 16, 12, 1e-9)
    for place in map(torch.device, ("cpu", device)):
        own, data = copy.deepcopy(model).to(place), Batches(records, 16, default_collate, place)
        runner = AutocastRunner(own, precision if place.type != "cpu" else "as-built", place)
        method = DpSgd(own, data, loss, None, terms, GraphClipper(own), runner=runner)
        for step in range(12):
            settings.update(table=torch.tensor([1.0, 1 + step / 5], device=place), weight=1 + (step > 8))
            own[3].weight.data.mul_(1.1)
            method._mechanism.clip_norm *= 1.1
            method.differentiate(step, np.arange(step, 16 + 2 * step))
            gradients.append(torch.cat([one.grad.flatten().cpu() for one in own.parameters()]))
    (findings,) = method.plans.values()
    return {
        "distances": [
            float((one - other).norm() / one.norm()) for one, other in zip(gradients, gradients[12:], strict=False)
        ],
        "captured": sum(one.graph is not None for one in findings.cuda_graphs._captures.values()),
    }


def read_cudnn_flags(device):
    """Return whether cuDNN may plan for new shapes in each pass and trial of a private step, and after it."""
    seen = []

    def read():
        return [torch.backends.cudnn.benchmark, torch.backends.cuda.cudnn_sdp_enabled()]

    def loss(model, batch):
        seen.append(read())
        return model(batch).sum()

    model, terms = nn.Linear(2, 1).to(device), DpSgdParameters(ExamplePrivacy(noise_multiplier=1.0), 4, 4, 1, 1.0)
    data = Batches(torch.ones(4, 2), 4, default_collate, torch.device(device))
    torch.backends.cudnn.benchmark = True
    try:
        DpSgd(model, data, loss, None, terms, GraphClipper(model)).sum_first_step()
        return [*seen, read()]
    finally:
        torch.backends.cudnn.benchmark = False


def count_evaluation_passes(device):
    """Return the group sizes of a private evaluation on a CPU and the device. An example has 20 MB of activations."""
    sizes = []

    def loss(model, batch):
        return model(batch).repeat(1, 5_000_000).mean()

    evaluator = Evaluator.for_task(TorchTask(name="t", model=nn.Identity, loss=loss, train_data=list))
    for place in ("cpu", device):
        data = Batches(torch.ones(12, 2), 12, default_collate, torch.device(place))
        with observe_passes(collisions=False) as passes:
            assert len(list(evaluator.evaluate_separately(nn.Linear(2, 1).to(place), data))) == 12
        sizes.append([len(one.members) for one in passes if one.error is None])
    return sizes
