"""Export the demo's adapter, and measure it as any user of transformers and peft would load it."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import peft
import torch
import transformers

from ...client_sdk.tasks.interchange.export import export_model
from ...core.files import write
from .data import LABEL, SECTIONS, TEXT, Dialogue
from .task import MAX_LENGTH

_BATCH_SIZE = 32


def export_adapter(model: Path, folder: Path, task: Any) -> None:
    """Write the adapter, a tokenizer that truncates as training did, and the labels of the outputs."""
    export_model(model, folder, task)
    write(folder / "labels.json", json.dumps(list(SECTIONS), indent=2) + "\n")


def measure_adapter(folder: Path, dialogues: Sequence[Dialogue]) -> float:
    """Return the accuracy of an exported adapter."""
    origin = peft.PeftConfig.from_pretrained(str(folder)).base_model_name_or_path
    base = transformers.AutoModelForSequenceClassification.from_pretrained(origin, num_labels=len(SECTIONS))
    model = peft.PeftModel.from_pretrained(base, folder)
    return measure_accuracy(model, transformers.AutoTokenizer.from_pretrained(folder), dialogues)


def measure_accuracy(model: Any, tokenizer: Any, dialogues: Sequence[Dialogue]) -> float:
    """Return the fraction of the dialogues whose section the model predicts."""
    labels, correct = list(SECTIONS), 0
    for start in range(0, len(dialogues), _BATCH_SIZE):
        rows = dialogues[start : start + _BATCH_SIZE]
        texts = [row[TEXT] for row in rows]
        inputs = tokenizer(texts, truncation=True, max_length=MAX_LENGTH, padding=True, return_tensors="pt")
        with torch.no_grad():
            predicted = model.eval()(**inputs).logits.argmax(1).tolist()
        correct += sum(labels[index] == row[LABEL] for index, row in zip(predicted, rows, strict=True))
    return correct / len(dialogues)
