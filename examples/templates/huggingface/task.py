"""The task that each site runs: a pretrained model with LoRA adapters, and the site's texts."""

import csv

import peft
import transformers
from foedus import huggingface_task, split_records

MODEL = "sentence-transformers/all-MiniLM-L6-v2"  # a name on the Hugging Face Hub, or a save_pretrained folder
LABELS = ["appointment", "billing", "prescription"]  # in the same order at every site

# Each job loads the model, and would otherwise report its new classification head again.
transformers.logging.set_verbosity_error()
transformers.logging.disable_progress_bar()


def read_rows(path, split):
    """Return the "train" or "test" rows of a CSV file with the columns text and label. A quarter is held out."""
    with open(path, encoding="utf-8-sig", newline="") as file:
        # A row keeps its set when others come and go. If the rows name patients, add key="patient_id" here.
        train, test = split_records(list(csv.DictReader(file)), [0.75, 0.25])
    return train if split == "train" else test


def make_task(data=None):
    """Create the task of the site with the CSV file ``data``. It is read on first use, so the researcher needs none."""
    return huggingface_task(
        name="{{name}}",
        model=MODEL,
        objective="classification",
        labels=LABELS,
        max_length=128,
        person=False,  # each row is a different patient; otherwise name their ID, as in person="patient_id"
        train_data=lambda: read_rows(data, "train"),
        test_data=lambda: read_rows(data, "test"),
        peft_config=peft.LoraConfig(r=8, target_modules=["query", "value"]),
        frozen_a=True,  # makes the average of the sites' adapters exact
    )
