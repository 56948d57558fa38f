"""``foedus demo notes`` on real processes, with a tiny model and made-up dialogues."""

import json
import math
import subprocess
import sys

import huggingface as hf
import peft
import pytest
import torch
import transformers
from foedus.examples.notes.data import write_dialogues
from foedus.examples.notes.task import task_for
from safetensors.torch import load_file

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

TOPICS = {"ALLERGY": "pollen peanuts", "CC": "cough fever", "PLAN": "rest return"}
WORDS = sorted({*" ".join(TOPICS.values()).split(), "Doctor", "Patient", ":", "?"})


def make_dialogues(count):
    topics = list(TOPICS.items()) * (count // len(TOPICS))
    return [
        {"section_header": label, "dialogue": "Doctor: " + f"{words} " * (2 + index % 5)}
        for index, (label, words) in enumerate(topics)
    ]


def save_model(folder):
    torch.manual_seed(0)
    config = hf.build_base("bert", max_position_embeddings=64, initializer_range=0.2).config
    transformers.BertModel(config).save_pretrained(folder)
    hf.make_tokenizer(WORDS).save_pretrained(folder)


def test_task_without_lora_trains_the_head_on_the_first_token_of_the_unchanged_encoder(tmp_path):
    save_model(tmp_path)
    model = task_for(data="", model=str(tmp_path), lora=False).fresh()
    trained = [name for name, parameter in model.named_parameters() if parameter.requires_grad]
    assert len(trained) == 2
    assert all("classifier" in name for name in trained)
    inputs = hf.make_tokenizer(WORDS)(["cough fever rest", "pollen"], padding=True, return_tensors="pt")
    expected = transformers.BertModel.from_pretrained(tmp_path)(**inputs).last_hidden_state[:, 0].tanh()
    torch.testing.assert_close(model.bert(**inputs).pooler_output, expected)


def test_demo_exports_an_adapter_with_the_reported_accuracy(tmp_path):
    save_model(tmp_path / "bert")
    for name, count in {"train": 480, "test1": 15, "test2": 15}.items():
        write_dialogues(tmp_path / f"{name}.csv", make_dialogues(count))
    (tmp_path / "notes-adapter").mkdir()
    options = ["--data", ".", "--model", "bert", "--rounds", "2", "--keep", "kept", "--json-file", "result.json"]
    command = [sys.executable, "-m", "foedus", "demo", "notes", *options]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    result, adapter = json.loads((tmp_path / "result.json").read_text()), tmp_path / "notes-adapter-2"

    base = transformers.AutoModelForSequenceClassification.from_pretrained(tmp_path / "bert", num_labels=20)
    model, tokenizer = (
        peft.PeftModel.from_pretrained(base, adapter),
        transformers.AutoTokenizer.from_pretrained(adapter),
    )
    labels, test = json.loads((adapter / "labels.json").read_text()), make_dialogues(15)
    predicted = [model(**tokenizer(row["dialogue"], return_tensors="pt")).logits.argmax() for row in test]
    correct = sum(labels[index] == row["section_header"] for index, row in zip(predicted, test, strict=True))
    assert result["accuracy"] == pytest.approx(correct / len(test))
    assert f"{result['accuracy']:.3f}" in done.stdout
    assert result["accuracy"] > 0.9
    assert "The clip norm and the learning rate start at" in done.stderr
    assert tokenizer.model_max_length == 32

    tensors = load_file(adapter / "adapter_model.safetensors")
    trained = [tensor for name, tensor in tensors.items() if "lora_B" in name or "classifier" in name]
    assert len(trained) == 4
    assert all(tensor.any() for tensor in trained)
    assert result["trained_bytes"] == 4 * sum(math.prod(tensor.shape) for tensor in trained)
    assert result["trained_bytes"] < result["download_bytes_per_round"] < result["total_download_bytes_per_round"]
    assert result["protection"] == "committee"
    assert list(result["spent"].values()) == pytest.approx([8] * 4, abs=0.1)
    assert result["epsilon"] <= 8
