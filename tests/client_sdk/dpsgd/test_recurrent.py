"""Recurrent layers run on a whole group at any length, and give each example the gradient of PyTorch's own layers."""

import math
from functools import partial

import pytest
import torch
from foedus import TorchTask
from foedus.client_sdk.dpsgd.gradients.fallback import watch_loops
from foedus.client_sdk.dpsgd.paths.clipper import GraphClipper
from foedus.client_sdk.dpsgd.step import DpSgd
from foedus.client_sdk.task import DpSgdParameters
from foedus.client_sdk.tasks.torch_evaluation import Evaluator
from foedus.client_sdk.training.loading import CPU, Batches
from foedus.plan import ExamplePrivacy
from observed_passes import observe_passes
from torch import nn
from torch.nn.utils.rnn import PackedSequence, pack_padded_sequence, pad_packed_sequence
from torch.utils.data import default_collate

CLIP, STEPS, LENGTHS = 0.5, 60, (60, 1, 17, 17, 59)
LAYERS = {
    "lstm": partial(nn.LSTM, 3, 4),
    "gru": partial(nn.GRU, 3, 4),
    "tanh": partial(nn.RNN, 3, 4),
    "relu": partial(nn.RNN, 3, 4, nonlinearity="relu"),
    "deep lstm": partial(nn.LSTM, 3, 4, 2, bidirectional=True),
    "deep gru without biases": partial(nn.GRU, 3, 4, 2, bias=False, bidirectional=True),
}


class Network(nn.Module):
    def __init__(self, layer):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.layer = nn.Linear(3, 3), layer(batch_first=True)
        self.start = nn.Parameter(torch.randn(self.layer.num_layers * (1 + self.layer.bidirectional), 1, 4))
        self.double()

    def forward(self, inputs, count=1):
        start = self.start.expand(-1, count, -1).contiguous()
        output, final = self.layer(inputs, (start, -start) if isinstance(self.layer, nn.LSTM) else start)
        return output, torch.cat(final) if isinstance(final, tuple) else final


def score(*tensors):
    return sum((tensor.flatten() * torch.arange(tensor.numel()).cos()).sum().tanh() for tensor in tensors)


def whole(model, batch):
    return score(*model(model.first(batch[0])))


def two_sequences(model, batch):
    return score(*model(model.first(batch[0]).view(2, -1, 3), 2))


def pack(model, batch):
    values, lengths = batch
    is_padding = (torch.arange(STEPS) >= lengths[:, None])[..., None]
    hidden = model.first(values).masked_fill(is_padding, math.nan)
    return pack_padded_sequence(hidden, lengths, batch_first=True, enforce_sorted=False)


def final_state(model, batch):
    return score(model(pack(model, batch))[1])


def change_data(model, batch):
    packed = pack(model, batch)
    return score(model(PackedSequence(packed.data - packed.data.mean(0), *packed[1:]))[1])


READS_LENGTH = {
    "unpacked": lambda m, b: score(pad_packed_sequence(m(pack(m, b))[0])[0].mean(0)),
    "data": lambda m, b: score(m(pack(m, b))[0].data[-1]),
    "shape": lambda m, b: final_state(m, b) / pack(m, b).data.shape[0],
    "size": lambda m, b: final_state(m, b) / pack(m, b).batch_sizes.size(-1),
    "changed data": change_data,
}


def draw_records(lengths=LENGTHS):
    values = torch.randn(len(lengths), STEPS, 3, dtype=torch.float64, generator=torch.Generator().manual_seed(1))
    return list(zip(values, lengths, strict=True))


def sum_with_pytorch(model, loss, records):
    total = 0
    for record in records:
        grads = torch.autograd.grad(loss(model, default_collate([record])), list(model.parameters()))
        grad = torch.cat([one.flatten() for one in grads])
        total = total + grad * min(1, CLIP / grad.norm())
    return total


def sum_in_group(model, loss, records):
    """Return the clipped sum, the number of passes, and the functions that ran once per example."""
    count = len(records)
    terms = DpSgdParameters(ExamplePrivacy(noise_multiplier=1.0, clip_norm=CLIP), count, count, 1, 1.0)
    data = Batches(records, count, default_collate, CPU)
    method = DpSgd(model, data, loss, None, terms, GraphClipper(model))
    with watch_loops() as looped, observe_passes(collisions=False) as passes:
        sums = method.sum_first_step()
    return torch.cat([value.flatten() for value in sums.values()]), len(passes), set(looped)


@pytest.mark.parametrize("loss", [whole, two_sequences, final_state])
@pytest.mark.parametrize("name", LAYERS)
def test_a_long_sequence_takes_one_pass_and_no_call_per_example(name, loss):
    model, records = Network(LAYERS[name]), draw_records()
    found, num_passes, looped = sum_in_group(model, loss, records)
    assert found.norm() > 0.1
    torch.testing.assert_close(found, sum_with_pytorch(model, loss, records))
    assert (num_passes, looped) == (1, set())


@pytest.mark.parametrize("name", READS_LENGTH)
def test_other_uses_of_a_packed_sequence_see_its_own_length(name):
    model, records, loss = Network(LAYERS["deep lstm"]), draw_records(), READS_LENGTH[name]
    torch.testing.assert_close(sum_in_group(model, loss, records)[0], sum_with_pytorch(model, loss, records))


def test_the_graph_of_a_length_has_fewer_slots_whatever_the_other_lengths():
    model, loss = Network(LAYERS["tanh"]), READS_LENGTH["unpacked"]

    def count_slots(lengths):
        records = draw_records(lengths)
        with observe_passes(collisions=False) as passes:
            found = sum_in_group(model, loss, records)[0]
        torch.testing.assert_close(found, sum_with_pytorch(model, loss, records))
        return [one.num_slots for one in passes if 0 in one.members][-1]

    assert count_slots([12] * 64) == count_slots([12] + [2] * 63) == 8


@pytest.mark.parametrize("loss", [whole, final_state])
def test_computed_weights_run_for_each_example(loss):
    model, records = Network(LAYERS["gru"]), draw_records()
    nn.utils.parametrizations.weight_norm(model.layer, "weight_hh_l0")
    torch.testing.assert_close(sum_in_group(model, loss, records)[0], sum_with_pytorch(model, loss, records))


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])  # they have different kernels
@pytest.mark.parametrize("name", LAYERS)
def test_a_bad_sequence_changes_no_other(name, dtype):
    model, records = Network(LAYERS[name]).to(dtype), [(values.to(dtype), n) for values, n in draw_records()]
    values = records[0][0]
    bad = [(values * math.nan, 5), (values / 0, 60), (values, 0)]
    found, *_ = sum_in_group(model, final_state, [*records[:2], *bad, *records[2:]])
    torch.testing.assert_close(found, sum_with_pytorch(model, final_state, records), atol=1e-5, rtol=0)


@pytest.mark.parametrize("loss", [whole, final_state, READS_LENGTH["data"]])
def test_private_evaluation_runs_recurrent_layers_on_groups(loss):
    lengths = (9, 1, 5, 5, 2) if loss in READS_LENGTH.values() else LENGTHS  # a large size that is read runs alone
    model, records = Network(LAYERS["deep lstm"]), draw_records(lengths)
    evaluator = Evaluator.for_task(TorchTask(name="t", model=lambda: model, loss=loss, train_data=list))
    with watch_loops() as looped, observe_passes() as passes:
        found = list(evaluator.evaluate_separately(model, Batches(records, 8, default_collate, CPU)))
    expected = [loss(model, default_collate([record])).item() for record in records]
    assert ([one["loss"] for one in found], set(looped)) == (pytest.approx(expected), set())
    assert passes.members == list(range(len(records)))
