"""A task on a machine that fails while the file ``switch`` names a fault. Importable by rank processes."""

import os
import subprocess
from pathlib import Path

import torch
from foedus import TorchTask, TrainingJob
from foedus.client_sdk.dpsgd.batching import physical_batch
from foedus.client_sdk.dpsgd.passes import planning
from foedus.plan import ExamplePrivacy, LocalTraining
from observed_passes import tap
from torch import nn
from torch.nn.functional import cross_entropy

DRAW = torch.Generator().manual_seed(0)
X, LABELS = torch.randn(12, 8, generator=DRAW), torch.randint(3, (12,), generator=DRAW)
JOB = TrainingJob(
    run="r",
    round=1,
    rounds=3,
    site="a",
    seed=0,
    training=LocalTraining(steps=2, batch_size=12, optimizer="sgd", learning_rate=1.0),
    privacy=ExamplePrivacy(noise_multiplier=1e-6),
)


class Block(nn.Module):
    def __init__(self, dtype):
        super().__init__()
        self.linear, self.norm = nn.Linear(8, 8), nn.LayerNorm(8, dtype=dtype)

    def forward(self, x):
        return x + self.norm(self.linear(x).to(self.norm.weight.dtype)).float()


def fail_in_backward(_grad):
    raise RuntimeError("the kernel has failed")


def task(switch="", mixed=False, person=False):
    def read_fault():
        fault, _, rank = Path(switch).read_text().partition(" on rank ") if Path(switch).is_file() else ("", "", "")
        return fault if rank in ("", os.environ.get("RANK")) else ""

    def allocate(rows):
        fault = read_fault()
        if fault.startswith("room for") and len(rows) > int(fault.split()[-1]):
            raise torch.OutOfMemoryError
        if fault == "little memory":  # an example takes 1 MB, and two ranks share 24 MB
            physical_batch.free_bytes = planning.free_bytes = lambda _device: 24e6
            if torch.empty(len(rows), 250_000).nbytes >= 6e6:
                raise torch.OutOfMemoryError

    def losses(model, batch):
        scores, fault = model(batch[0]), read_fault()
        if fault == "cox":
            return -scores[:, 0].log_softmax(0)
        if fault == "typo":
            return scores.los
        if not batch[1].min() >= 0:  # like transformers, the task looks at values
            raise ValueError("a label is negative")
        if fault == "compiler":
            raise subprocess.CalledProcessError(1, "gcc")
        scores = scores + tap(allocate, batch[0])[:, None]
        if fault == "obscure":
            raise RuntimeError("something is wrong")
        if fault == "backward" and scores.requires_grad:
            scores.register_hook(fail_in_backward)
        return cross_entropy(scores * (torch.nan if fault == "nan" else 1), batch[1], reduction="none")

    class Records(list):
        def __getitem__(self, index):
            if read_fault() == "storage":
                raise OSError("stale file handle")
            return super().__getitem__(index)

    dtype = torch.bfloat16 if mixed else torch.float32
    return TorchTask(
        name="breaking",
        model=lambda: nn.Sequential(Block(dtype), Block(dtype), nn.LayerNorm(8), nn.Linear(8, 3)),
        loss=lambda model, batch: losses(model, batch).mean(),
        example_losses=losses,
        train_data=lambda: Records(zip(X, LABELS, [index // 2 for index in range(12)], strict=True)),
        person=2 if person else None,
    )
