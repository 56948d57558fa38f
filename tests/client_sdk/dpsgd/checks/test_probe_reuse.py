"""The probe's comparison of batched and single-example clipping is reused only while its inputs stay the same."""

import pytest
import torch
from foedus.client_sdk.dpsgd.checks.validation import choose_path
from foedus.client_sdk.dpsgd.loss.losses import Losses
from foedus.client_sdk.training.loading import CPU, Batches
from foedus.core.parameters import current_parameters, use_parameters
from torch import nn
from torch.utils.data import default_collate


class Mixer(nn.Module):
    """Mixes the examples of a batch, unless the gate, the plan's parameter and the first feature are all zero."""

    def __init__(self, gate=0.0, kind="buffer"):
        super().__init__()
        self.linear = nn.Linear(3, 2)
        if kind == "buffer":
            self.register_buffer("gate", torch.tensor([gate]))
        else:
            self.gate = nn.Parameter(torch.tensor([gate]), requires_grad=kind != "frozen")
        self.is_bounded = kind == "bounded"

    def forward(self, inputs):
        gate = self.gate.detach()
        if self.is_bounded and gate > 0:  # random weights fail, so the probe uses the server's
            raise ValueError("the gate must not be positive")
        outputs = self.linear(inputs)
        return outputs + (gate + inputs[:, :1] + current_parameters().get("mix", 0)) * outputs.mean(0)


class Site:
    def __init__(self):
        torch.manual_seed(0)
        self.rows = torch.randn(20, 3) * torch.tensor([0, 1, 1])
        self.batch_sizes = []
        self.losses = Losses(self.compute_losses, self.compute_losses)

    def compute_losses(self, model, batch):
        self.batch_sizes.append(len(batch))
        return model(batch).square().sum(1)

    def uses_batches(self, model, at_once=None):
        self.batch_sizes.clear()
        data = Batches(list(self.rows), 4, default_collate, CPU)
        return choose_path(model, data, self.losses, at_once).name == "batched"


def test_new_trainable_weights_need_no_new_comparison():
    site = Site()
    assert site.uses_batches(Mixer())
    assert max(site.batch_sizes) > 1
    assert site.uses_batches(Mixer())
    assert max(site.batch_sizes) == 1


@pytest.mark.parametrize("kind", ["buffer", "frozen", "bounded"])
def test_server_cannot_pass_with_one_model_and_mix_examples_with_another(kind):
    site = Site()
    for gate in (0.0, -2.0, -2.0, 0.0):
        torch.manual_seed(0)
        assert site.uses_batches(Mixer(gate, kind)) == (gate == 0)


def test_server_cannot_hide_mixing_with_a_trainable_weight():
    assert not Site().uses_batches(Mixer(0.0, "trainable"))


def test_new_plan_parameters_are_probed():
    site = Site()
    assert site.uses_batches(Mixer())
    with use_parameters({"mix": 2}):
        assert not site.uses_batches(Mixer())


def test_new_examples_are_probed():
    site = Site()
    assert site.uses_batches(Mixer())
    site.rows[:, 0] = 2
    assert not site.uses_batches(Mixer())


def test_passing_with_single_examples_does_not_permit_batches():
    site = Site()
    site.rows = site.rows[:2]
    site.uses_batches(Mixer(2.0), at_once=1)
    assert not site.uses_batches(Mixer(2.0))
