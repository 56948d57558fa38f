"""The task of private_language_model.py: write a section of a clinical note from a conversation of MTS-Dialog."""

from __future__ import annotations

import csv
from pathlib import Path
from typing import Any

import foedus
import peft

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"


def read_rows(path: Path, rows: slice) -> list[dict[str, str]]:
    with path.open(encoding="utf-8", newline="") as file:
        return [{"prompt": f"{row['dialogue']}\nNote: ", "note": row["section_text"]} for row in csv.DictReader(file)][
            rows
        ]


def make_task(train: str, test: str, start: int, stop: int, held_out: int, model: str = MODEL, **options: Any) -> Any:
    """Return a task that trains on the rows from ``start`` to ``stop``, and holds out some of the file ``test``."""
    first = start // 10
    return foedus.huggingface_task(
        name="notes",
        model=model,
        objective="causal-lm",
        text="prompt",
        target="note",
        max_length=128,
        train_data=lambda: read_rows(Path(train), slice(start, stop)),
        test_data=lambda: read_rows(Path(test), slice(first, first + held_out)),
        peft_config=peft.LoraConfig(r=8, target_modules=["q_proj", "v_proj"]),
        frozen_a=True,
        model_options={"dtype": "bfloat16"},
        **options,
    )
