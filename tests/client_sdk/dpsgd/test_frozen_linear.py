"""Frozen linear layers with and without oneDNN, compared with autograd on one example at a time."""

import pytest
import torch
from foedus.client_sdk.dpsgd.paths.clipper import GhostClipper, SingleExampleClipper
from foedus.client_sdk.dpsgd.paths.clipping import ClipBound
from private_models import error
from torch import nn
from torch.autograd import forward_ad
from torch.nn import functional
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.checkpoint import checkpoint

SIZE, LENGTH, WIDTH = 4, 32, 768
BOUND = ClipBound(1e-3)
MASKS = {
    "first token": (torch.arange(LENGTH) == 0).expand(SIZE, -1),
    "padding": torch.arange(LENGTH) < torch.tensor([[LENGTH], [1], [0], [20]]),
    "no token": torch.zeros(SIZE, LENGTH, dtype=torch.bool),
    "all tokens": torch.ones(SIZE, LENGTH, dtype=torch.bool),
}


@pytest.fixture(autouse=True)
def processor(monkeypatch):
    """The processor that torch reports. With this name, all products go through PyTorch's default kernels."""
    capabilities = {"cpu_name": "Intel Xeon", "avx512_f": True}
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: capabilities, raising=False)
    return capabilities


def call_addmm(layer, x):
    return torch.addmm(layer.bias, x.flatten(0, 1), layer.weight).view_as(x)


def call_with_penalty(layer, x):
    output = layer(x).tanh()
    return output + torch.autograd.grad(output[:, 0].sum(), x, create_graph=True)[0]


def call_with_autocast(layer, x):
    with torch.autocast("cpu"):
        return layer(x).float()


def call_with_tangent(layer, x):
    with forward_ad.dual_level():
        return sum(forward_ad.unpack_dual(layer(forward_ad.make_dual(x, torch.ones_like(x)))))


CALLS = {
    "module": lambda layer, x: layer(x),
    "no bias": lambda layer, x: functional.linear(x, layer.weight),
    "in place": lambda layer, x: layer(x).relu_(),
    "addmm": call_addmm,
}
OTHER_CALLS = {
    "keywords": lambda layer, x: functional.linear(x, weight=layer.weight),
    "checkpoint": lambda layer, x: checkpoint(layer, x, use_reentrant=False),
    "vmap": lambda layer, x: torch.vmap(layer)(x[None])[0],
    "penalty": call_with_penalty,
    "autocast": call_with_autocast,
    "tangent": call_with_tangent,
}


class Adapted(nn.Module):
    def __init__(self, call=CALLS["module"]):
        super().__init__()
        self.adapter, self.base, self.call = nn.Linear(4, WIDTH), nn.Linear(WIDTH, WIDTH).requires_grad_(False), call

    def forward(self, x, mask):
        return (self.call(self.base, self.adapter(x)).sin().sum(2) * mask).sum(1)


class RowCounter(TorchDispatchMode):
    """Records the number of rows in each product with the frozen weight, by PyTorch's default kernel and by oneDNN."""

    rows = onednn_rows = ()

    def __torch_dispatch__(self, op, _types, args=(), kwargs=None):
        if op is torch.ops.aten.mm.default and args[1].shape == (WIDTH, WIDTH):
            self.rows += (len(args[0]),)
        if op.namespace == "mkldnn":
            self.onednn_rows += (len(args[0]),)
        return op(*args, **(kwargs or {}))


def clip_batch(model, x, mask):
    return GhostClipper(model)(lambda: model(x, mask), len(x), BOUND)


def assert_equals_single_examples(model, x, mask, tolerance=1e-5):
    clip = SingleExampleClipper(model)
    singles = [clip(lambda i=i: model(x[i : i + 1], mask[i : i + 1]), 1, BOUND) for i in range(SIZE)]
    found = clip_batch(model, x, mask)
    norms = torch.cat([single.norms_B for single in singles])
    torch.testing.assert_close(found.norms_B, norms, rtol=tolerance, atol=0, equal_nan=True)
    if mask.any():
        assert error(found.sums, {name: sum(s.sums[name] for s in singles) for name in found.sums}) <= tolerance


@pytest.mark.parametrize(("call", "mask"), sorted({("module", m) for m in MASKS} | {(c, "padding") for c in CALLS}))
def test_the_values_of_a_batch_do_not_change_the_size_of_a_product(call, mask):
    model, x = Adapted(CALLS[call]), torch.randn(SIZE, LENGTH, 4)
    assert_equals_single_examples(model, x, MASKS[mask])
    with RowCounter() as counter:
        clip_batch(model, x, MASKS[mask])
    assert set(counter.rows) == {SIZE * LENGTH}


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:`torch.jit.script` is deprecated")  # forward-mode AD uses it
@pytest.mark.parametrize("call", OTHER_CALLS)
@pytest.mark.parametrize("name", ["Intel Xeon", "AMD EPYC"])
def test_frozen_layers_work_under_other_autograd_features(processor, name, call):
    processor["cpu_name"] = name
    model, x = Adapted(OTHER_CALLS[call]), torch.randn(SIZE, LENGTH, 4)
    assert_equals_single_examples(model, x, MASKS["padding"], 2e-2 if call == "autocast" else 1e-5)


def test_a_gradient_that_is_not_finite_stays_within_its_example():
    mask = MASKS["first token"].float()
    mask[1, 5] = torch.nan
    assert_equals_single_examples(Adapted(), torch.randn(SIZE, LENGTH, 4), mask)


def test_an_infinite_weight_does_not_let_one_example_affect_another():
    def call(layer, x):
        return layer(x).clamp(-1, 1)

    model, x = Adapted(call), torch.randn(SIZE, LENGTH, 4)
    model.base.weight[0, 0] = torch.inf
    for others in (True, False):
        mask = torch.full((8, LENGTH), others)
        mask[0] = False
        assert clip_batch(model, x.repeat(2, 1, 1), mask).norms_B[0].isnan()


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:fan_in_fan_out")
@pytest.mark.parametrize("name", ["bert", "gpt2", "llama"])
def test_padded_batches_of_a_lora_classifier(name):
    transformers, peft = pytest.importorskip("transformers"), pytest.importorskip("peft")
    sizes = {"hidden_size": WIDTH, "intermediate_size": WIDTH, "num_hidden_layers": 2, "num_attention_heads": 4}
    config = transformers.AutoConfig.for_model(name, vocab_size=50, pad_token_id=0, **sizes)
    base = transformers.AutoModelForSequenceClassification.from_config(config)
    model = peft.get_peft_model(base, peft.LoraConfig(task_type="SEQ_CLS", init_lora_weights=False)).eval()
    mask = torch.arange(LENGTH) < torch.tensor([[LENGTH], [3], [9], [20]])
    ids = torch.randint(1, 50, mask.shape) * mask

    def clip(clipper, rows):
        def losses():
            return model(ids[rows], attention_mask=mask[rows].long()).logits.log_softmax(1)[:, 0]

        return clipper(losses, len(ids[rows]), BOUND).sums

    singles = [clip(SingleExampleClipper(model), slice(i, i + 1)) for i in range(SIZE)]
    found = clip(GhostClipper(model), slice(None))
    assert error(found, {key: sum(single[key] for single in singles) for key in found}) <= 2e-5


LAYOUTS = {
    "strided operands": lambda layer, x: functional.linear(x.mT.contiguous().mT, layer.weight.T, layer.weight[:, 0]),
    "expanded input": lambda layer, x: layer(x[:, :1].expand_as(x)),
}
OTHER_OPERANDS = {
    "sliced weight": lambda layer, x: functional.linear(x[..., ::2], layer.weight[:, ::2], layer.bias),
    "expanded weight": lambda layer, x: functional.linear(x, layer.weight[:1].expand(WIDTH, -1)),
    "broadcast bias": lambda layer, x: torch.addmm(layer.bias[:1], x.flatten(0, 1), layer.weight).view_as(x),
    "float64": lambda layer, x: functional.linear(x.double(), layer.weight.double()).float(),
}


@pytest.mark.skipif(not hasattr(torch.ops.mkldnn, "_linear_pointwise"), reason="torch is built without oneDNN")
@pytest.mark.parametrize("call", CALLS | LAYOUTS | OTHER_OPERANDS)
def test_onednn_gets_all_rows_and_gives_the_same_gradients(processor, call):
    processor["cpu_name"] = "AMD EPYC"
    model, x = Adapted((CALLS | LAYOUTS | OTHER_OPERANDS)[call]), torch.randn(SIZE, 75, 4)
    mask = torch.arange(75) < torch.tensor([[75], [1], [0], [70]])
    assert_equals_single_examples(model, x, mask)
    with RowCounter() as counter:
        clip_batch(model, x, mask)
    assert counter.onednn_rows == (300,) * (0 if call in OTHER_OPERANDS else 2)  # forwards and backwards


def test_onednn_keeps_a_value_that_is_not_finite_within_its_example(processor):
    processor["cpu_name"] = "AMD EPYC"
    x = torch.randn(SIZE, LENGTH, 4)
    x[1, 5, 0] = torch.nan
    assert_equals_single_examples(Adapted(), x, MASKS["all tokens"])


def test_onednn_can_be_turned_off(processor, monkeypatch):
    processor["cpu_name"] = "AMD EPYC"
    monkeypatch.setattr(torch.backends.mkldnn, "enabled", False)
    with RowCounter() as counter:
        clip_batch(Adapted(), torch.randn(SIZE, LENGTH, 4), MASKS["all tokens"])
    assert (counter.onednn_rows, counter.rows) == ((), (SIZE * LENGTH,))
