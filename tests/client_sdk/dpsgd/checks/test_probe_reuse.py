"""The comparison of batched and single-example clipping is reused only while its inputs stay the same."""

import pytest
import torch
from foedus.client_sdk.dpsgd.checks.validation import choose_path
from foedus.client_sdk.dpsgd.loading.sampling import BATCHED, LOOP
from foedus.client_sdk.dpsgd.loss.losses import Losses
from foedus.client_sdk.dpsgd.runner import Runner
from foedus.client_sdk.dpsgd.step import DpSgd
from foedus.client_sdk.task import DpSgdParameters
from foedus.client_sdk.training.loading import CPU, Batches
from foedus.core.parameters import current_parameters, use_parameters
from foedus.plan import ExamplePrivacy
from observed_passes import hide_from_graph, observe_passes
from torch import nn
from torch.utils.data import default_collate


class Mixer(nn.Module):
    """Mixes the examples of a batch, unless the gate and the plan's parameter are both zero."""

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
        if self.is_bounded and gate > 0:  # random weights fail
            raise ValueError("the gate must not be positive")
        outputs = self.linear(inputs)
        return outputs + (gate + current_parameters().get("mix", 0)) * outputs.mean(0)


class FeatureMixer(nn.Linear):
    """Mixes the examples of a batch, unless their first feature is zero."""

    def forward(self, inputs):
        outputs = super().forward(inputs)
        return outputs + inputs[:, :1] * outputs.mean(0)


class ShardedRunner(Runner):
    is_sharded = True


class Site:
    """Keeps the results of trials between rounds. ``trial_sizes`` are the batch sizes of the latest ones."""

    def __init__(self, is_sharded):
        torch.manual_seed(0)
        self.is_sharded = is_sharded
        self.rows = torch.randn(20, 3) * torch.tensor([0, 1, 1])
        self.trial_sizes = []
        self.losses = Losses(self.compute_losses, hide_from_graph(self.compute_losses))

    def compute_losses(self, model, batch):
        if self.passes.current is None:
            self.trial_sizes.append(len(batch))
        return model(batch).square().sum(1)

    def uses_batches(self, model, at_once=None):
        self.trial_sizes.clear()
        count, losses = len(self.rows), self.losses
        data = Batches(list(self.rows), 4, default_collate, CPU)
        terms = DpSgdParameters(ExamplePrivacy(noise_multiplier=1.0), count, count, 1, 1.0)
        runner = ShardedRunner(model) if self.is_sharded else Runner(model)
        with observe_passes() as self.passes:
            path = choose_path(model, data, losses, at_once, runner)
            arguments = losses.loss, losses.example_losses, terms, path.build(model), path.at_once
            DpSgd(model, data, *arguments, runner=runner, plans=losses.plans).sum_first_step()
        assert self.passes.members == list(range(count))
        return BATCHED in self.passes.paths


@pytest.fixture(params=[False, True], ids=["whole", "sharded"])
def site(request):
    return Site(request.param)


def test_new_trainable_weights_need_no_new_comparison(site):
    assert site.uses_batches(Mixer())
    assert max(site.trial_sizes) > 1
    assert site.uses_batches(Mixer())
    assert not site.trial_sizes


@pytest.mark.parametrize("kind", ["buffer", "frozen", "bounded"])
def test_server_cannot_pass_with_one_model_and_mix_examples_with_another(site, kind):
    sees_gate = kind != "bounded"  # otherwise the trial replaces it with a random value
    for gate in (0.0, -2.0, -2.0, 0.0):
        torch.manual_seed(0)
        assert site.uses_batches(Mixer(gate, kind)) == (gate == 0 and sees_gate)


def test_server_cannot_hide_mixing_with_a_trainable_weight(site):
    assert not site.uses_batches(Mixer(0.0, "trainable"))


def test_new_plan_parameters_are_probed(site):
    assert site.uses_batches(Mixer())
    with use_parameters({"mix": 2}):
        assert not site.uses_batches(Mixer())


def test_records_cannot_hide_mixing(site):
    assert not site.uses_batches(FeatureMixer(3, 2))


def test_passing_with_single_examples_does_not_permit_batches(site):
    site.rows = site.rows[:2]
    site.uses_batches(Mixer(2.0), at_once=1)
    assert not site.uses_batches(Mixer(2.0))


def test_a_sharded_model_with_its_own_collate_function_logs_the_slow_path(caplog):
    model, data = Mixer(), Batches(list(torch.ones(20, 3)), 4, lambda rows: torch.stack(list(rows)), CPU)
    losses = Losses(lambda model, batch: model(batch).square().sum(), None)
    path = choose_path(model, data, losses, None, ShardedRunner(model))
    assert (path.name, path.at_once) == (LOOP, 1)
    (fields,) = (record.fields for record in caplog.records if record.msg == "dp_sgd_slow_path")
    assert "collate function" in fields["reason"]
