"""Tasks for the tests of the encoder cache and of private evaluation on a cluster."""

import os
from dataclasses import replace
from functools import cache
from pathlib import Path

import raising_task
import torch
from foedus import PooledMetrics, TorchTask
from foedus.client_sdk.dpsgd.graph.engine import GraphEngine
from foedus.client_sdk.dpsgd.graph.frozen_outputs import FrozenOutputs
from foedus.client_sdk.dpsgd.tracing.recording import get_recorder
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

NUM, WIDTH, AT_ONCE = 60, 240, 4
INPUTS = torch.randn(NUM, WIDTH, generator=torch.Generator().manual_seed(0))


def note(folder, name, value):
    with (Path(folder) / f"{name}-{os.environ.get('RANK', 'worker')}").open("a") as file:
        print(value, file=file)


def take_notes(folder, name):
    """Return the numbers that each process has noted since the last call."""
    notes = {}
    for path in folder.glob(f"{name}-*"):
        notes[path.name.partition("-")[2]] = list(map(int, path.read_text().split()))
        path.unlink()
    return notes


def count_records(x):
    """Count the distinct records among a pass's inputs, and so neither copies nor synthetic examples."""
    return 0 if get_recorder() else int(torch.isin(INPUTS[:, 0], x[..., 0]).sum())


@cache
def observe_graphs(folder):
    """Make a rank take the same notes of a graph's passes, which run none of the task's code."""
    run, fetch = GraphEngine.run, FrozenOutputs.fetch

    def run_and_note(self, graph, batch_B, seeds, *others):
        note(folder, "passes", len(seeds))
        note(folder, "grouped", count_records(batch_B[0]))
        return run(self, graph, batch_B, seeds, *others)

    def fetch_and_note(self, scope, inputs, encode):
        def encode_and_note(rows):
            note(folder, "records", sum(map(count_records, rows.values())))
            return encode(rows)

        return fetch(self, scope, inputs, encode_and_note)

    GraphEngine.run, FrozenOutputs.fetch = run_and_note, fetch_and_note


class Encoder(nn.Module):
    def __init__(self, folder):
        super().__init__()
        self.folder, self.layers = folder, nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(2))

    def forward(self, x):
        note(self.folder, "encoded", len(x))
        note(self.folder, "records", count_records(x))
        for layer in self.layers:
            x = layer(x).tanh()
        return x


class Classifier(nn.Module):
    def __init__(self, folder):
        super().__init__()
        self.encoder, self.head = Encoder(folder).requires_grad_(False), nn.Linear(WIDTH, 3)

    def forward(self, x):
        return self.head(2 * self.encoder(x))


def encoding(folder, at_once=AT_ONCE):
    """A head on a frozen encoder, whose layers are the model's blocks."""
    if "RANK" in os.environ:
        observe_graphs(folder)

    def losses(model, batch):
        note(folder, "passes", len(batch[0]))
        note(folder, "grouped", count_records(batch[0]))
        return cross_entropy(model(batch[0]), batch[1], reduction="none")

    return TorchTask(
        name="private",
        model=lambda: Classifier(folder),
        loss=lambda *both: losses(*both).mean(),
        example_losses=losses,
        examples_at_once=at_once,
        train_data=lambda: TensorDataset(INPUTS, torch.arange(NUM) % 3),
    )


def evaluating_groups(folder):
    task = encoding(folder)
    return replace(task, test_data=task.train_data)


class Counting(raising_task.Network):
    """Would carry each example into the next ones, if its state were not restored."""

    def __init__(self):
        super().__init__()
        self.register_buffer("seen", torch.zeros(()))

    def forward(self, x):
        scores = super().forward(x) * (1 + self.seen)
        if not self.training:
            self.seen += 1
        return scores


def evaluating(folder, reads_weights=False):
    """Pooled metrics on an odd number of held-out records, of which the first and some others raise."""

    def predict(model, batch):
        note(folder, "predicted", len(batch[0]))
        if reads_weights:
            model.blocks[0].fc1.weight.detach().numpy()
        return model(batch[0]), batch[1]

    return replace(
        raising_task.task(faults=()),
        name="private",
        model=Counting,
        test_data=lambda: raising_task.Records(("forward", "read", "collate")),
        metrics=PooledMetrics("multiclass", num_classes=3, predict=predict),
    )


def evaluating_many(folder, size):
    inputs, label = raising_task.Records(())[0][:2]
    noise = torch.rand(size, *inputs.shape, generator=torch.Generator().manual_seed(0))
    return replace(evaluating(folder), test_data=lambda: TensorDataset(noise, torch.full((size,), int(label))))


def transformer(name):
    """A language model with LoRA, or a head on a frozen BERT."""
    import huggingface as hf
    import peft
    from foedus import huggingface_task

    rows = hf.examples(name, 5)
    options = {"objective": "classification", "labels": range(hf.CLASSES), "head_only": True}
    if name == "llama":
        options = {"objective": "causal-lm", "peft_config": peft.LoraConfig(target_modules=["q_proj", "v_proj"])}
    return huggingface_task(
        name="private", model=lambda: hf.build_base(name), train_data=rows, test_data=rows, **options
    )
