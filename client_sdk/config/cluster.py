"""Cluster settings of ``site.toml`` and their DP-SGD restrictions. Does not import torch."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Annotated, ClassVar, Literal

from pydantic import AfterValidator, Discriminator, Field, PositiveInt, Tag, model_validator

from ...core.configuration import Settings
from ...core.retired_keys import Retired
from ...errors import ConfigError
from ...plan import Positive

PipelineSchedule = Literal[
    "gpipe", "1f1b", "interleaved-1f1b", "interleaved-zero-bubble", "zbv-zero-bubble", "dualpipe-v"
]
Precision = Literal["as-built", "bf16", "fp16"]
MULTI_STAGE_SCHEDULES = frozenset({"interleaved-1f1b", "interleaved-zero-bubble", "zbv-zero-bubble", "dualpipe-v"})
LOCAL_ADDRESS = "localhost:0"
RESERVED_SBATCH_OPTIONS = frozenset(
    {"array", "chdir", "clusters", "job-name", "no-kill", "ntasks", "ntasks-per-node", "output", "requeue", "signal"}
    | {"test-only", "wait", "wrap"}
)


def _validate_sbatch_option(option: str) -> str:
    match = re.fullmatch(r"--([a-z-]+)(=[^\0\n]+)?", option)
    if match is None:
        raise ValueError(f'{option!r} is not a long option of sbatch: write it like "--partition=gpu"')
    if " --" in option:
        raise ValueError(f"{option!r} contains several options: make each one an item of the list")
    if match[1] == "nodes":
        raise ValueError(f"{option!r} is not allowed: set cluster.machines instead")
    if any(name.startswith(match[1]) for name in RESERVED_SBATCH_OPTIONS):  # sbatch accepts abbreviations
        raise ValueError(f"{option!r} conflicts with how the site runs its Slurm jobs: remove it")
    return option


class ParallelLayout(Settings):
    """Parallelism degrees of a task: the ``layout`` key of ``[tasks.NAME]``. Training uses dp × tp × pp processes.

    Attributes:
        dp: Data-parallel degree: the number of replicas, each training on different examples.
        tp: Tensor-parallel degree: the number of ranks that each layer is sharded across.
        pp: Pipeline-parallel degree: the number of ranks that the sequence of blocks is split across.
        shard: Shard weights, gradients and optimizer state across the replicas (FSDP2). Requires ``dp`` of 2 or more.
    """

    dp: PositiveInt = 1
    tp: PositiveInt = 1
    pp: PositiveInt = 1
    shard: bool = False

    @property
    def num_ranks(self) -> int:
        """World size of the layout."""
        return self.dp * self.tp * self.pp

    @model_validator(mode="after")
    def _check_shard(self) -> ParallelLayout:
        if self.shard and self.dp == 1:
            raise ValueError("shard = true needs dp of 2 or more, but dp is 1")
        return self


LayoutChoice = Annotated[
    Annotated[Literal["auto"], Tag("name")] | Annotated[ParallelLayout, Tag("axes")],
    Discriminator(lambda value: "name" if isinstance(value, str) else "axes"),
]


class ObserveSettings(Settings):
    """Monitoring of cluster training: the ``[cluster.observe]`` table.

    Attributes:
        adapt: Give slow replicas fewer micro-batches, and communicate less while the interconnect is congested. Each
            step keeps its examples, but floating-point rounding can change.
        json_lines: File to which one JSON object per step is appended.
        prometheus: A ``.prom`` file in the folder that node_exporter's textfile collector reads.
        tensorboard: TensorBoard log folder. Requires the tensorboard package.
        tell_server: Send throughput, step time and waiting fractions to the server with each update. Otherwise only the
            loss and the step and example counts are sent.
        peak_flops: Peak FLOP/s of one device, for model FLOPs utilisation (MFU). Known GPUs default to the vendor's
            figure.
    """

    adapt: bool = True
    json_lines: str | None = None
    prometheus: Annotated[str, Field(pattern=r"\.prom$")] | None = None
    tensorboard: str | None = None
    tell_server: bool = False
    peak_flops: Positive | None = None

    every_steps: ClassVar[int] = 50  # the least interval between profiled steps, in which ranks compare their times
    max_overhead: ClassVar[float] = 0.02  # the interval grows to keep profiling below this share of the training time
    straggler_ratio: ClassVar[float] = 1.3  # warn if a rank's compute time exceeds the median by this factor
    retired_keys: ClassVar[Mapping[str, Retired]] = dict.fromkeys(
        ("every_steps", "max_overhead", "straggler_ratio"), Retired()
    )


class ClusterSettings(Settings):
    """Settings for all tasks that have a layout: the ``[cluster]`` table.

    Attributes:
        micro_batch_size: Examples per forward pass, in any layout. Each micro-batch has its own seed and batch
            statistics. Defaults to one replica's share of the batch, which a pipeline splits into two micro-batches per
            stage, and at most the task's ``micro_batch_size``. For example-level DP-SGD on CPUs, the replicas share
            at least 512 examples.
        schedule: Pipeline schedule, used when ``pp`` is above 1.
        precision: Autocast dtype. "as-built" uses the task's ``precision``, which by default disables autocast.
        recompute: Enable activation checkpointing: keep only each block's inputs and recompute the rest in the backward
            pass.
        compression: Gradient compression between replicas. "bf16" and "fp16" set the reduction dtype, and "auto" uses
            bfloat16 only while the interconnect is congested. "powersgd" cannot be combined with ``shard``, ``tp``,
            ``pp`` or fp16 precision.
        checkpoint_seconds: Interval between checkpoints within a round.
        checkpoints: A folder shared by all machines, or an fsspec URL. Defaults to a folder in the site home.
        machines: The most machines that train, including the client's. With ``sbatch``, the number of nodes to request.
        min_machines: Minimum number of machines with which training starts or continues. With ``sbatch``, training
            always waits for all of them.
        processes_per_machine: Ranks per machine. Defaults to an even share of the layout.
        address: ``host:port`` of the client's rendezvous store, to which other machines connect. Port 0 selects a free
            port. It is required with ``sbatch``. Only machines with the site's ``cluster/checkpoints.key`` can connect.
        collective_timeout_seconds: Timeout for collectives. When it expires, all ranks dump their stacks and restart.
        grace_seconds: Time that ranks have to checkpoint and exit after SIGTERM.
        idle_seconds: Time for which ranks wait for the next job, keeping the frozen base on their devices. With 0,
            every job starts new ranks.
        observe: Monitoring settings.
        sbatch: Options for Slurm's sbatch, such as ``["--partition=gpu", "--gpus-per-node=4"]``. If set, the ranks run
            in a Slurm job, which the site submits when work arrives and cancels when the ranks end.
    """

    micro_batch_size: PositiveInt | None = None
    schedule: PipelineSchedule = "1f1b"
    precision: Precision = "as-built"
    recompute: bool = False
    compression: Literal["none", "auto", "bf16", "fp16", "powersgd"] = "none"
    checkpoint_seconds: Positive = 300.0
    checkpoints: str | None = None
    machines: PositiveInt = 1
    min_machines: PositiveInt = 1
    processes_per_machine: PositiveInt | None = None
    address: str = LOCAL_ADDRESS
    collective_timeout_seconds: Positive = 120.0
    grace_seconds: Positive = 25.0
    idle_seconds: float = Field(default=600.0, ge=0)
    observe: ObserveSettings = ObserveSettings()
    sbatch: tuple[Annotated[str, AfterValidator(_validate_sbatch_option)], ...] | None = None

    keep_checkpoints: ClassVar[int] = 2
    max_restarts: ClassVar[int] = 3  # after failures in one round that got no further than the one before
    retired_keys: ClassVar[Mapping[str, Retired]] = dict.fromkeys(("keep_checkpoints", "max_restarts"), Retired())

    @property
    def needs_other_machines(self) -> bool:
        """True if ranks run on machines other than the client's."""
        return self.machines > 1 or self.sbatch is not None

    @model_validator(mode="after")
    def _check_compression(self) -> ClusterSettings:
        if self.compression == "powersgd" and self.precision == "fp16":
            raise ValueError(
                "powersgd cannot be used with float16, because its error feedback retains overflows: set "
                'precision = "bf16"'
            )
        if self.compression == "auto" and not self.observe.adapt:
            raise ValueError(
                'compression = "auto" has no effect with observe.adapt = false: remove that key, or set '
                'compression = "bf16"'
            )
        return self

    @model_validator(mode="after")
    def _check_machines(self) -> ClusterSettings:
        if self.min_machines > self.machines:
            raise ValueError(f"min_machines is {self.min_machines}, more than the {self.machines} machines")
        return self


def validate_dpsgd_layout(layout: ParallelLayout, _settings: ClusterSettings | None = None) -> None:
    """Raise ``ConfigError`` for pipeline parallelism, which DP-SGD does not support."""
    if layout.pp > 1:
        raise ConfigError(
            f"DP-SGD does not support pipeline parallelism (pp = {layout.pp}), because no stage has an example's full"
            " gradient to clip",
            hint="set pp = 1 for this task and use dp, shard or tp instead",
        )


def adapt_for_dpsgd(settings: ClusterSettings) -> ClusterSettings:
    """Disable gradient compression and adaptation, which DP-SGD does not use."""
    observe = settings.observe.model_copy(update={"adapt": False})
    return settings.model_copy(update={"compression": "none", "observe": observe})
