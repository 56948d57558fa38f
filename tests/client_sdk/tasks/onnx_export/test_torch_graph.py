"""ONNX export of PyTorch modules. The reference is always the module itself, on inputs that the export never saw."""

import json
from dataclasses import replace

import foedus
import huggingface as hf
import numpy as np
import pytest
import torch
from foedus.client_sdk.training.conversion import load_model
from foedus.errors import ConfigError
from torch import nn
from torch.nn import functional
from torch.nn.utils.rnn import pad_sequence

onnxruntime = pytest.importorskip("onnxruntime")
pytestmark = pytest.mark.slow

SECRET = 1234.5678  # in every record


def make_task(model, example, loss=None, **fields):
    def read():
        generator = torch.Generator().manual_seed(0)
        return [example(generator) for _ in range(40)]

    loss = loss or (lambda module, batch: functional.cross_entropy(module(*batch[:-1]), batch[-1]))
    return foedus.TorchTask(name="case", model=model, loss=loss, train_data=read, **fields)


def floats(*shape):
    return lambda generator: (torch.randn(shape, generator=generator), int(torch.randint(2, (), generator=generator)))


def without_data(task):
    def read():
        raise FileNotFoundError("patients.csv")

    return replace(task, train_data=read)


def export(task, folder, model=None, **options):
    """Return the module in evaluation mode, and the report."""
    model = model or task.initial(1)
    foedus.export_model(model, folder, task, onnx=True, warn=pytest.fail, **options)
    assert not any(path.stat().st_mode & 0o077 for path in (folder, *folder.iterdir()))
    module = task.fresh()
    load_model(module, model)
    return module.float().eval(), json.loads((folder / "onnx.json").read_text())


def assert_same(folder, expected, **inputs):
    session = onnxruntime.InferenceSession(folder / "model.onnx")
    actual = session.run(None, {name: tensor.numpy() for name, tensor in inputs.items()})[0]
    np.testing.assert_allclose(actual, expected.detach().numpy(), rtol=1e-4, atol=2e-5)


def test_batch_norm_and_dropout_are_in_evaluation_mode(tmp_path):
    def build():
        features = (nn.Conv2d(3, 4, 3), nn.BatchNorm2d(4), nn.ReLU(), nn.Dropout(0.5))
        return nn.Sequential(*features, nn.Flatten(), nn.Linear(4 * 36, 2))

    task = make_task(build, floats(3, 8, 8))
    model = foedus.simulate(task, sites=2, rounds=2, training={"epochs": 1}).model
    module, report = export(task, tmp_path / "out", model)
    assert module[1].running_mean.abs().max() > 0
    assert report["inputs"] == {"input": "float32[batch,3,8,8]"}
    for size in (1, 17):
        images = torch.randn(size, 3, 8, 8)
        assert_same(tmp_path / "out", module(images), input=images)


class Notes(nn.Module):
    def __init__(self, encoder):
        super().__init__()
        self.embedding, self.head = nn.Embedding(50, 8, padding_idx=0), nn.Linear(8 + 3, 2)
        self.attention = self.recurrent = None
        if encoder == "attention":
            self.attention = nn.TransformerEncoder(nn.TransformerEncoderLayer(8, 2, 16, batch_first=True), 1)
        else:
            self.recurrent = getattr(nn, encoder)(8, 8, batch_first=True)

    def forward(self, batch):
        hidden = self.embedding(batch["tokens"])
        if self.attention is None:
            hidden = self.recurrent(hidden)[0]
        else:
            hidden = self.attention(hidden, src_key_padding_mask=batch["mask"] == 0)
        pooled = (hidden * batch["mask"][..., None]).sum(1) / batch["mask"].sum(1, keepdim=True)
        return self.head(torch.cat([pooled, batch["vitals"]], 1))


def make_note(generator):
    length = int(torch.randint(3, 15, (), generator=generator))
    tokens = torch.randint(1, 50, (length,), generator=generator)
    return {"tokens": tokens, "mask": torch.ones(length), "vitals": torch.full((3,), SECRET), "label": length % 2}


def collate_notes(rows):
    padded = {key: pad_sequence([row[key] for row in rows], batch_first=True) for key in ("tokens", "mask", "vitals")}
    return padded | {"label": torch.tensor([row["label"] for row in rows]), "name": ["Ada Lovelace"] * len(rows)}


@pytest.mark.parametrize("encoder", ["attention", "LSTM"])
def test_a_dict_batch_has_dynamic_lengths(encoder, tmp_path):
    def loss(module, batch):
        return functional.cross_entropy(module(batch), batch["label"])

    task = make_task(lambda: Notes(encoder), make_note, loss, collate=collate_notes)
    module, report = export(task, tmp_path / "out")
    shapes = {"tokens": "int64[batch,sequence]", "mask": "float32[batch,sequence]", "vitals": "float32[batch,3]"}
    assert report["inputs"] == shapes
    batch = collate_notes(task.train_data()[:9]) | {"vitals": torch.randn(9, 3)}
    assert_same(tmp_path / "out", module(batch), **{name: batch[name] for name in shapes})


class Signals(nn.Module):
    def __init__(self, pool):
        super().__init__()
        self.conv, self.pool, self.codes = nn.Conv1d(12, 4, 7), pool, nn.Embedding(3, 4)
        self.head = nn.Linear(8, 2)

    def forward(self, signal, cat):  # the traced graph also has a value named "cat"
        return self.head(torch.cat([self.pool(self.conv(signal)).mean(2), self.codes(cat)], 1))


def make_signal(generator):
    return torch.randn(12, 1000, generator=generator), 2, 0


def test_pooled_signals_have_a_dynamic_length(tmp_path):
    module, report = export(make_task(lambda: Signals(nn.MaxPool1d(4)), make_signal), tmp_path / "out")
    assert report["inputs"] == {"signal": "float32[batch,12,sequence]", "cat": "int64[batch]"}
    inputs = {"signal": torch.randn(4, 12, 777), "cat": torch.tensor([0, 1, 2, 2])}
    assert_same(tmp_path / "out", module(**inputs), **inputs)


def test_a_length_that_tracing_fixes_can_be_given(tmp_path):
    task = make_task(lambda: Signals(lambda x: functional.max_pool1d(x, 4)), make_signal)
    with pytest.raises(ConfigError, match="tracing fixes the size") as raised:
        export(task, tmp_path / "out")
    assert "--input 'signal=float32[batch,12,sequence]' --input 'cat=int64[batch]'" in raised.value.hint
    export(task, tmp_path / "out", inputs={"signal": "float32[batch,12,1000]", "cat": "int64[batch]"})


class Remembers(nn.Linear):
    """Keeps its first input, as a layer with data-dependent initialisation does."""

    def __init__(self):
        super().__init__(4, 2)
        self.first = None

    def forward(self, x):
        if self.first is None:
            self.first = x[0].detach().clone()
        return super().forward(x - self.first)


def test_no_record_or_path_is_in_the_files(tmp_path):
    shared = Remembers()
    task = make_task(lambda: shared, lambda _: (torch.full((4,), SECRET), 0))
    foedus.export_model(task.initial(0), tmp_path / "out", task, onnx=True, warn=(warned := []).append)
    for file in (tmp_path / "out").iterdir():
        assert np.float32(SECRET).tobytes() not in file.read_bytes()
        assert b".py" not in file.read_bytes()
    assert len(warned) == 1
    assert "not in the model file: first;" in warned[0]


@pytest.mark.parametrize("value", [3, "Ada Lovelace", [2, 3]], ids=str)
def test_an_argument_that_is_no_tensor_is_neither_kept_nor_ignored(value, tmp_path):
    class Optional(nn.Linear):
        def forward(self, x, extra=None):
            return super().forward(x) * (2 if extra == value else 1)

    task = make_task(lambda: Optional(4, 2), floats(4), lambda module, batch: module(batch[0], value).sum())
    with pytest.raises(ConfigError, match="uses 'extra', which is not a tensor"):
        export(task, tmp_path / "out")


def test_the_files_do_not_depend_on_the_data(tmp_path):
    def loss(module, batch):
        return functional.cross_entropy(module(batch), batch["label"])

    task = make_task(lambda: Notes("attention"), make_note, loss, collate=collate_notes)
    export(task, tmp_path / "all")
    export(replace(task, train_data=lambda: [make_note(torch.Generator().manual_seed(5))] * 2), tmp_path / "other")
    for name in ("model.onnx", "onnx.json"):
        assert (tmp_path / "all" / name).read_bytes() == (tmp_path / "other" / name).read_bytes()


def test_described_inputs_need_no_data(tmp_path):
    task = without_data(make_task(lambda: nn.Sequential(nn.Linear(13, 8), nn.GELU(), nn.Linear(8, 2)), floats(13)))
    with pytest.raises(ConfigError, match=r"patients\.csv") as raised:
        export(task, tmp_path / "out")
    assert "--input" in raised.value.hint
    for wrong, message in {
        "float32[batch,12]": "cannot be multiplied",
        "float32[batch,features]": "cannot be multiplied",
        "float[batch,13]": "expected DTYPE",
        "float32[batch,99999999,99999999]": "at most",
    }.items():
        with pytest.raises(ConfigError, match=message):
            export(task, tmp_path / "out", inputs={"x": wrong})
    assert not list(tmp_path.iterdir())
    module, _ = export(task, tmp_path / "out", inputs={"x": "float32[batch, 13]"})
    assert_same(tmp_path / "out", module(x := torch.randn(6, 13)), x=x)


class Faulty(nn.Linear):
    def __init__(self, fault):
        super().__init__(4, 2)
        self.fault = fault

    def forward(self, x):
        y = super().forward(x)
        if self.fault == "branch on values":
            return y if x.sum() > 0 else -y
        if self.fault == "branch on batch size":
            return y if len(x) == 1 else y - y.mean(0)
        return y + torch.randn_like(y)


@pytest.mark.parametrize("fault", ["branch on values", "branch on batch size", "noise"])
def test_a_graph_that_differs_is_not_written(fault, tmp_path):
    with pytest.raises(ConfigError, match="cannot convert" if fault == "branch on values" else "in onnxruntime"):
        export(make_task(lambda: Faulty(fault), floats(4)), tmp_path / "out")
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("name", ["bert+lora", "gpt2", "llama-bf16+lora", "t5+lora", "vit+lora"])
def test_transformers_models_need_no_data(name, tmp_path):
    module, report = export(without_data(hf.task(name)), tmp_path / "out")
    batch = hf.collate(hf.examples(name, 6))
    batch |= {"token_type_ids": batch["attention_mask"]} if "bert" in name else {}
    inputs = {key: batch[key] for key in report["inputs"]}
    assert_same(tmp_path / "out", module(**inputs).logits, **inputs)


@pytest.mark.parametrize("options", [{"head_only": True}, {"merge": True}], ids=str)
def test_a_pretrained_model_gives_the_same_logits_for_real_text(options, tmp_path):
    import peft
    import transformers

    texts = {
        "My chest hurts.": "heart",
        "I have had an itchy rash on both arms since Monday.": "skin",
        "Angina": "heart",
    }
    task = foedus.huggingface_task(
        name="referrals",
        model="sentence-transformers/all-MiniLM-L6-v2",
        objective="classification",
        labels=["heart", "skin"],
        train_data=[{"text": text, "label": label} for text, label in texts.items()] * 2,
        head_only="head_only" in options,
        peft_config=peft.LoraConfig(target_modules=["query", "value"]) if "merge" in options else None,
    )
    model = foedus.simulate(task, sites=2, rounds=2, training={"epochs": 1}).model
    module, report = export(without_data(task), tmp_path / "out", model, merge=options.get("merge", False))
    assert report["labels"] == ["heart", "skin"]
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path / "out")
    inputs = tokenizer(list(texts), padding=True, return_tensors="pt")
    assert_same(tmp_path / "out", module(**inputs).logits, **inputs)


def test_arrays_have_no_graph(tmp_path):
    task = foedus.ArrayTask(name="arrays", initial=lambda _: {"w": np.zeros(3)}, train=lambda arrays, _: (arrays, 1))
    with pytest.raises(ConfigError, match="no PyTorch module"):
        foedus.export_model(task.initial(0), tmp_path / "out", task, onnx=True)
