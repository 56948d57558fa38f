"""Time cluster training on a delayed link, with and without adaptation, and compare the trained weights.

Two ranks train a character GPT with AdamW, on four micro-batches each per step. Monitoring has its default settings,
unless ``--every-steps`` shortens the interval between profiled steps. This needs Linux user namespaces and iproute2.

    python benchmarks/interconnect.py --delay-ms 5 --mbits 50
"""

from __future__ import annotations

import statistics
import time
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from foedus.client_sdk.cluster.jobs.monitoring import make_link_probe, measure_footprint
from foedus.client_sdk.cluster.mesh import make_mesh
from foedus.client_sdk.cluster.monitor.sinks import Observation
from foedus.client_sdk.cluster.monitor.watch import TrainingMonitor, Workload
from foedus.client_sdk.cluster.parallel.build import parallelize_model
from foedus.client_sdk.cluster.parallel.sharded import ShardedModel
from foedus.client_sdk.cluster.training.step import copy_weights
from foedus.client_sdk.cluster.training.trainer import train
from foedus.client_sdk.cluster_settings import ClusterSettings, ObserveSettings, ParallelLayout
from foedus.client_sdk.task import TrainingJob
from foedus.client_sdk.training.trainer import Batches
from foedus.examples.shakespeare.task import task_for
from foedus.plan import LocalTraining
from support.delayed_link import isolate, join_link, start_link
from support.ranks import run_on_ranks
from support.report import make_parser, make_row, print_json, print_table, table
from support.timing import machine
from torch.distributed.tensor import DTensor

BATCH, MICRO_BATCH = 16, 2
CPU = torch.device("cpu")
LAYOUTS = {"dp 2": ParallelLayout(dp=2), "dp 2, sharded": ParallelLayout(dp=2, shard=True)}
EVERY_STEPS = ObserveSettings().every_steps
LAST_STEPS = 10  # these give the step time after adaptation


@dataclass
class StepTimes:
    """A sink that keeps the duration of each step, and the total overhead of profiling."""

    seconds: list[float] = field(default_factory=list)
    profiling_seconds: float = 0.0

    def write(self, observation: Observation) -> None:
        self.seconds.append(observation.numbers["step_seconds"])
        self.profiling_seconds += max((rank.overhead_seconds for rank in observation.ranks), default=0.0)

    def close(self) -> None:
        """Do nothing."""


def gather_weights(model: ShardedModel) -> torch.Tensor:
    """Return all trainable weights as one vector. Collective."""
    whole = [weight.full_tensor() if isinstance(weight, DTensor) else weight for weight in copy_weights(model)]
    return torch.cat([weight.flatten() for weight in whole])


def train_once(layout: ParallelLayout, settings: ClusterSettings, width: int, steps: int) -> dict[str, Any]:
    """Train from the same initial weights, and return the times, the update and the mean loss."""
    task = task_for(role="hamlet", width=width, dropped=0.0)
    training = LocalTraining(steps=steps, batch_size=BATCH, optimizer="adamw", learning_rate=1e-3)
    data = Batches(task.train_data(), BATCH, task.collate, CPU)
    model = parallelize_model(task, make_mesh(layout, "cpu"), settings, training, CPU, data.batch(range(MICRO_BATCH)))
    workload = Workload(layout=layout, device=CPU, micro_batch_size=MICRO_BATCH, footprint=measure_footprint(model))
    if settings.compression == "auto":
        workload = replace(workload, probe_link=make_link_probe(model))
    times, initial = StepTimes(), gather_weights(model)
    monitor = TrainingMonitor(workload, settings.observe, [times])
    job = TrainingJob(run="run", round=1, site="site", training=training, seed=0)
    started = time.perf_counter()
    progress = train(model, data, job, MICRO_BATCH, observer=monitor)
    return {
        "seconds": time.perf_counter() - started,
        "step_seconds": statistics.median(times.seconds[-LAST_STEPS:]),
        "profiling_seconds": times.profiling_seconds,
        "update": gather_weights(model) - initial,
        "loss": progress.loss_sum / progress.num_seen,
    }


def compare_settings(names: list[str], width: int, steps: int, every_steps: int) -> list[dict[str, Any]]:
    """Return a row for each layout and each setting that can adapt it."""
    rows = []
    warm_up = ClusterSettings(observe=ObserveSettings(every_steps=1))  # the profiler's first start takes seconds
    train_once(LAYOUTS[names[0]], warm_up, width, 1)
    for name in names:
        layout = LAYOUTS[name]
        unadapted = ClusterSettings(observe=ObserveSettings(every_steps=every_steps, adapt=False))
        fixed = train_once(layout, unadapted, width, steps)
        for compression in ("none", "auto") if layout.shard else ("auto",):
            settings = ClusterSettings(compression=compression, observe=ObserveSettings(every_steps=every_steps))
            adapted = train_once(layout, settings, width, steps)
            row = make_row(
                f"{name}, compression {compression}",
                seconds=adapted["seconds"],
                limit_seconds=fixed["seconds"],
                step_ratio=adapted["step_seconds"] / fixed["step_seconds"],
                profiling_seconds=adapted["profiling_seconds"],
                update_error=float((adapted["update"] - fixed["update"]).norm() / fixed["update"].norm()),
                loss_difference=adapted["loss"] - fixed["loss"],
            )
            rows.append(row)
    return rows


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--delay-ms", type=float, default=5.0, help="delay in each direction")
    parser.add_argument("--mbits", type=float, default=50.0, help="rate in each direction, in Mbit/s")
    parser.add_argument("--width", type=int, default=64, help="embedding width of the GPT")
    parser.add_argument("--steps", type=int, default=6 * EVERY_STEPS, help="steps per measurement")
    parser.add_argument("--every-steps", type=int, default=EVERY_STEPS, help="interval between profiled steps")
    parser.add_argument("--only", choices=LAYOUTS, help="measure only this layout")
    options = parser.parse_args()
    isolate()
    start_link(options.delay_ms / 1e3, options.mbits * 1e6 / 8)
    arguments = ([options.only] if options.only else list(LAYOUTS), options.width, options.steps, options.every_steps)
    rows, _ = run_on_ranks(compare_settings, 2, *arguments, connect=join_link)
    columns = {"step_ratio": ".2f", "ratio_to_limit": ".2f", "update_error": ".0e"}
    cells = [[row["name"], *(format(row[key], spec) for key, spec in columns.items())] for row in rows]
    caption = f"At {options.mbits:g} Mbit/s, over {options.steps} steps, with a profile every {options.every_steps}:"
    header = ["Case", f"Time of the last {LAST_STEPS} steps", "Time of all steps", "Relative change of the update"]
    print_table(options, f"{caption}\n\n{table(header, cells)}")
    if options.json:
        params = {name: value for name, value in vars(options).items() if name != "json"}
        print_json("interconnect", params, machine(), rows, indent=2)


if __name__ == "__main__":
    main()
