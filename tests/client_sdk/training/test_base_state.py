"""State of a frozen base that a model file does not hold must match the site's."""

from dataclasses import replace
from functools import partial

import pytest
import torch
from foedus import TorchTask, local_federation, simulate
from foedus.client_sdk.training.base_state import read_base_state
from foedus.errors import BaseUnavailable, ConfigError, RoundFailed
from foedus.models.base_state import BaseState, use_base_state
from foedus.models.modelfile import ModelFile, write_model
from opt_outs import OPEN_POLICY, PLAIN
from torch import nn


class Base(nn.Module):
    """A frozen layer, whose subclasses each keep a scale in another place."""

    def __init__(self, scale):
        super().__init__()
        self.weight, self.scale = nn.Parameter(torch.eye(4), requires_grad=False), scale

    def forward(self, inputs):
        return inputs * self.scale


class ExtraEntry(Base):
    def _save_to_state_dict(self, destination, prefix, keep_vars):
        super()._save_to_state_dict(destination, prefix, keep_vars)
        destination[f"{prefix}weight.absmax"] = torch.tensor(self.scale)


class ExtraState(Base):
    def get_extra_state(self):
        return {"options": [{"scale": self.scale}]}


class Scaled(nn.Parameter):
    pass


class Subclass(Base):
    def __init__(self, scale):
        super().__init__(scale)
        self.weight = Scaled(torch.eye(4), requires_grad=False)
        self.weight.scale = torch.tensor(scale)


class Wrapper(Base):
    def __init__(self, scale):
        from torch.testing._internal.two_tensor import TwoTensor

        super().__init__(scale)
        self.weight = nn.Parameter(TwoTensor(torch.eye(4), scale * torch.eye(4)), requires_grad=False)


class Rotary(nn.Module):
    __module__ = "transformers.models.toy"


class Table(Base):
    def __init__(self, scale):
        super().__init__(scale)
        self.rotary = Rotary()
        self.rotary.register_buffer("frequencies", (1e4 * scale) ** -torch.linspace(0, 1, 32), persistent=False)


KINDS = [ExtraEntry, ExtraState, Subclass, Wrapper, Table]


def make_task(build):
    records = [(torch.full((4,), float(number)), torch.ones(1)) for number in range(4)]
    return TorchTask(
        name="toy",
        model=lambda: nn.Sequential(build(), nn.Linear(4, 1)),
        loss=lambda model, batch: nn.functional.mse_loss(model(batch[0]), batch[1]),
        train_data=lambda: records,
        test_data=lambda: records,
    )


@pytest.mark.parametrize("kind", KINDS)
def test_a_base_with_other_state_is_refused(kind, tmp_path):
    ours, same, other = (make_task(lambda scale=scale: kind(scale)) for scale in (1.0, 1.0, 2.0))
    model = ModelFile.open(write_model(tmp_path / "model", ours.initial(3)).path).read()
    assert same.evaluate(model).metrics == ours.evaluate(model).metrics
    with pytest.raises(BaseUnavailable, match="frozen base differs"):
        other.evaluate(model)
    with pytest.raises(BaseUnavailable, match="frozen base differs"):
        simulate({"anna": ours, "bert": other}, rounds=1, training={"epochs": 1})
    older = model.with_base_state("")
    assert other.evaluate(older).num_examples == 4
    with use_base_state(model.layout.base_state), pytest.raises(BaseUnavailable):
        other.evaluate(older)


def test_rounding_of_a_computed_table_is_tolerated():
    assert make_task(lambda: Table(1 + 1e-6)).evaluate(make_task(lambda: Table(1.0)).initial(0)).num_examples == 4


def test_a_buffer_outside_the_base_stays_the_sites_own():
    def build(mean):
        layer = nn.Identity()
        layer.register_buffer("mean", torch.tensor(mean), persistent=False)
        return make_task(lambda: layer)

    assert build(1.0).initial(0).layout.base_state == ""
    assert build(2.0).evaluate(build(1.0).initial(0)).num_examples == 4


class Pretrained(Base):
    __module__ = "transformers.models.toy"
    from_pretrained = None


@pytest.mark.parametrize("kind", [Base, Pretrained, lambda scale: nn.Sequential(Base(scale))])
def test_class_weights_beside_frozen_parameters_are_not_compared(kind):
    def build(count):
        net = kind(1.0)
        net.register_buffer("class_weights", torch.tensor([1.0, 300 / count]), persistent=False)
        return make_task(lambda: net)

    assert build(17).initial(0).layout.base_state == ""
    assert build(17).evaluate(build(150).initial(0)).num_examples == 4


def test_the_rotary_frequencies_of_transformers_are_compared():
    llama = pytest.importorskip("transformers.models.llama.modeling_llama")
    config = llama.LlamaConfig(vocab_size=8, hidden_size=8, num_hidden_layers=1, num_attention_heads=2)
    state = read_base_state(llama.LlamaForCausalLM(config).requires_grad_(False))
    assert "model.rotary_emb.inv_freq" in state.buffers


def test_a_random_base_keeps_the_tensors_that_belong_to_its_state():
    def build():
        layer = ExtraEntry(float(torch.rand(())))
        layer.weight *= layer.scale
        return layer

    task = make_task(build)
    assert task.initial(5).frozen == {name: bytes(raw) for name, raw in task.frozen_tensors().items()}


@pytest.mark.parametrize(
    "text", ["[", "[]", '{"sha256":"","buffers":{"a":[1]}}', '{"sha256":"","buffers":{"a":[NaN,0,0,0]}}']
)
def test_malformed_fingerprints_are_refused(text):
    with pytest.raises(ConfigError, match="malformed"):
        BaseState.from_json(text)


@pytest.mark.slow
@pytest.mark.sample
def test_a_site_with_other_scales_objects_before_round_1(tmp_path):
    scales = {"anna": 1.0, "bert": 2.0}
    tasks = {site: make_task(lambda site=site: ExtraEntry(scales[site])) for site in scales}
    initial = tasks["anna"].initial(0)
    plan = PLAIN | {"name": "scales", "task": "toy", "rounds": 1, "training": {"steps": 1}, "cohort": {"quorum": 2}}
    with local_federation(tasks, policy=OPEN_POLICY) as federation:
        client = federation.client
        run = client.submit(plan, initial)
        with pytest.raises(RoundFailed, match=r"bert.*quantisation scales"):
            client.wait(run, 60)
        assert client.show(run).rounds == ()
        scales["bert"] = 1.0
        client.resume(run)
        fetched = client.fetch(client.wait(run, 60), path=tmp_path / "last").path
    assert ModelFile.open(fetched).layout.base_state == initial.layout.base_state != ""


@pytest.mark.slow
def test_a_llama_with_other_rotary_frequencies_is_refused():
    transformers, peft = pytest.importorskip("transformers"), pytest.importorskip("peft")

    def build(theta):
        sizes = {"vocab_size": 16, "hidden_size": 32, "intermediate_size": 32, "num_attention_heads": 2}
        llama = transformers.LlamaForCausalLM(transformers.LlamaConfig(num_hidden_layers=1, rope_theta=theta, **sizes))
        return peft.get_peft_model(llama, peft.LoraConfig(target_modules=["q_proj"]))

    ours, theirs = (replace(make_task(None), model=partial(build, theta)) for theta in (1e4, 5e5))
    model = ours.initial(1)
    ours.load_module(model)
    with pytest.raises(BaseUnavailable, match="inv_freq"):
        theirs.load_module(model)
