"""Benchmark the memory of the operator's commands and of a cluster's ranks, in copies of a frozen base. Linux only.

    python benchmarks/base_memory.py [--megabytes 500] [--tasks from_trainer] [--cases init export rank] [--json]

The base is a random bfloat16 Llama with the proportions of Llama 3 8B, in four safetensors files, with LoRA of rank 8.
A figure is the peak resident memory of a new process, which includes mapped pages, minus its memory after importing
the libraries. The temporary folder needs twice the size of the base.

    init           task init --without-base
    export         task export of that file
    init-adapter   task init --without-base --model, from that export
    init-whole     task init
    export-whole   task export of that file
    rank           the larger of two sharded ranks, after loading and after one step; its shard is 0.5
"""

from __future__ import annotations

import json
import multiprocessing
import os
import tempfile
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing, redirect_stdout
from pathlib import Path
from typing import Any

import torch
import transformers
from foedus import TrainingJob
from foedus.client_sdk.cluster_settings import ClusterSettings, ParallelLayout
from foedus.client_sdk.commands.task import task as task_command
from foedus.client_sdk.config import TaskEntry
from foedus.client_sdk.loading import load_tasks
from foedus.plan import LocalTraining
from safetensors.torch import save_file
from support import memory_task
from support.report import make_parser, make_row, print_json, table
from support.timing import machine

ENTRY = f"{memory_task.__file__}:task"
NUM_FILES = 4
COMMANDS = {
    "init": ["init", ENTRY, "partial", "--without-base"],
    "export": ["export", ENTRY, "partial", "adapter"],
    "init-adapter": ["init", ENTRY, "continued", "--without-base", "--model", "adapter"],
    "init-whole": ["init", ENTRY, "whole"],
    "export-whole": ["export", ENTRY, "whole", "second-adapter"],
}


def main() -> None:
    """Run the benchmark and print the results."""
    parser, tasks, cases = make_parser(__doc__), ["huggingface_task", "from_trainer"], [*COMMANDS, "rank"]
    parser.add_argument("--megabytes", type=int, default=500, help="approximate size of the base")
    parser.add_argument("--tasks", nargs="+", choices=[*tasks, "qlora"], default=tasks, help="kinds of task")
    parser.add_argument("--cases", nargs="+", choices=cases, default=cases, help="what to measure, in this order")
    options, rows = parser.parse_args(), []
    with tempfile.TemporaryDirectory(prefix="foedus-memory-") as name:
        size = save_base(Path(name, "base"), options.megabytes)
        for kind in options.tasks:
            for case, peak in measure(Path(name), kind, options.cases).items():
                rows.append(make_row(f"{kind} {case}", peak_mb=round(peak / 1e6), copies=round(peak / size, 2)))
    if options.json:
        print_json("base_memory", {"base_bytes": size}, machine(), rows)
        return
    cells = [[row["name"], str(row["peak_mb"]), f"{row['copies']:.2f}"] for row in rows]
    print(table([f"Base of {size / 1e6:.0f} MB", "MB", "Copies"], cells))


def save_base(folder: Path, megabytes: int) -> int:
    """Write the checkpoint one file at a time, and return its bytes."""
    width = 16 * max(1, round(256 * (megabytes / 16060) ** 0.5))
    sizes = {"hidden_size": width, "intermediate_size": 7 * width // 2, "vocab_size": 32 * width}
    config = transformers.LlamaConfig(**sizes, num_attention_heads=8, num_key_value_heads=2, dtype="bfloat16")
    config.save_pretrained(folder)
    with torch.device("meta"):
        shapes = {name: tensor.shape for name, tensor in transformers.LlamaForCausalLM(config).state_dict().items()}
    values = torch.randn(32 * width * width + len(shapes)).mul_(0.02).bfloat16()  # each tensor is a range of these
    files = {}
    for index in range(NUM_FILES):
        file, tensors = f"model-{index + 1:05}-of-{NUM_FILES:05}.safetensors", {}
        for start, (name, shape) in enumerate(shapes.items()):
            if start * NUM_FILES // len(shapes) == index:
                tensors[name] = values[start : start + shape.numel()].view(shape).clone()
                files[name] = file
        save_file(tensors, folder / file, metadata={"format": "pt"})
    (folder / "model.safetensors.index.json").write_text(json.dumps({"metadata": {}, "weight_map": files}))
    return sum(2 * shape.numel() for shape in shapes.values())


def measure(folder: Path, kind: str, cases: list[str]) -> dict[str, int]:
    """Return the peak bytes of each case."""
    peaks, context = {}, multiprocessing.get_context("spawn")
    with tempfile.TemporaryDirectory(dir=folder) as outputs:
        for case in filter(COMMANDS.__contains__, cases):
            with ProcessPoolExecutor(1, context, os.chdir, (outputs,)) as process:
                peaks[case] = process.submit(run_command, folder, kind, case).result()
    if "rank" in cases:
        with tempfile.TemporaryDirectory(dir=folder) as home:
            peaks |= measure_ranks(folder, kind, Path(home))
    return peaks


def run_command(folder: Path, kind: str, case: str) -> int:
    """Run a command in this process, and return its peak bytes."""
    with redirect_stdout(None):
        task_command([*COMMANDS[case], "--with", f"folder={folder}", "--with", f"kind={kind}"], standalone_mode=False)
    return collect_peak(folder)


def measure_ranks(folder: Path, kind: str, home: Path) -> dict[str, int]:
    """Train for one step on two ranks, and return the larger peak bytes before and after the step."""
    parameters = {"folder": str(folder), "kind": kind}
    entry = TaskEntry(entry=ENTRY, parameters=parameters, layout=ParallelLayout(dp=2, shard=True))
    task: Any = load_tasks({"lora": entry}, home, ClusterSettings(max_restarts=0))["lora"].task
    job = TrainingJob(run="r", round=1, site="s", seed=1, training=LocalTraining(steps=1, batch_size=2))
    with closing(task.ranks):
        task.train(task.initial(0), job)
        (folder / f"{os.getpid()}.before").unlink()
        loaded = max(int(path.with_suffix(".loaded").read_text()) for path in folder.glob("*.before"))
        return {"rank, loading": loaded, "rank, step": collect_peak(folder)}


def collect_peak(folder: Path) -> int:
    """Return the largest growth of the processes that have built a task since the last call."""
    peaks = []
    for before in folder.glob("*.before"):
        peaks.append(memory_task.read_memory("VmHWM", before.stem) - int(before.read_text()))
        before.unlink()
    return max(peaks)


if __name__ == "__main__":
    main()
