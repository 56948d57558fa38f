"""A Hugging Face script that fine-tunes a text classifier on a CSV file with the columns "text" and "label" (0 or 1).

Only ``task`` is added, and the rows are split with ``foedus.split_records``.
"""

from __future__ import annotations

import sys
from typing import Any

import datasets
import foedus
import peft
import transformers

MODEL = "sentence-transformers/all-MiniLM-L6-v2"


def compute_metrics(prediction: Any) -> dict[str, float]:
    return {"accuracy": (prediction.predictions.argmax(1) == prediction.label_ids).mean()}


def build_trainer(path: str) -> transformers.Trainer:
    tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL)
    rows = datasets.Dataset.from_csv(path).map(lambda row: tokenizer(row["text"], truncation=True))
    training, held_out = foedus.split_records(rows, [0.8, 0.2], key="text")
    model = transformers.AutoModelForSequenceClassification.from_pretrained(MODEL, num_labels=2)
    return transformers.Trainer(
        model=peft.get_peft_model(model, peft.LoraConfig(task_type="SEQ_CLS", r=4)),
        args=transformers.TrainingArguments(learning_rate=5e-3, per_device_train_batch_size=16, report_to="none"),
        train_dataset=training,
        eval_dataset=held_out,
        processing_class=tokenizer,
        compute_metrics=compute_metrics,
    )


def task(data: str) -> foedus.TorchTask:
    return foedus.from_trainer(lambda: build_trainer(data), person=False)  # each row is a different person


if __name__ == "__main__":
    build_trainer(sys.argv[1]).train()
