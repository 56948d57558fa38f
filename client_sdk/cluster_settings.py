"""How a site trains on its own machines: the keys of ``site.toml``; needs no torch.

Which of a site's layouts and settings DP-SGD goes with; needs no torch.
"""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Discriminator, Field, PositiveInt, Tag, model_validator

from ..core.configuration import Settings
from ..errors import ConfigError
from ..plan import Positive

PipelineSchedule = Literal[
    "gpipe", "1f1b", "interleaved-1f1b", "interleaved-zero-bubble", "zbv-zero-bubble", "dualpipe-v"
]
MULTI_STAGE_SCHEDULES = frozenset({"interleaved-1f1b", "interleaved-zero-bubble", "zbv-zero-bubble", "dualpipe-v"})


class ParallelLayout(Settings):
    """Over how many processes one model is trained, along each axis.

    ``dp`` replicas train on different examples; with ``shard`` each holds a part of the weights and of the optimizer's
    state (FSDP2), else all of it. ``tp`` processes share every layer, ``pp`` share the sequence of layers.
    """

    dp: PositiveInt = 1
    tp: PositiveInt = 1
    pp: PositiveInt = 1
    shard: bool = False

    @property
    def num_ranks(self) -> int:
        """How many processes that takes."""
        return self.dp * self.tp * self.pp

    @model_validator(mode="after")
    def _shards_something(self) -> ParallelLayout:
        if self.shard and self.dp == 1:
            raise ValueError("shard = true spreads the weights over dp processes: give dp 2 or more")
        return self


LayoutChoice = Annotated[
    Annotated[Literal["auto"], Tag("name")] | Annotated[ParallelLayout, Tag("axes")],
    Discriminator(lambda value: "name" if isinstance(value, str) else "axes"),
]


class ObserveSettings(Settings):
    """How training over several processes is watched: ``[cluster.observe]``.

    Attributes:
        every_steps: how often ranks compare how they spend a step; rarer where that would cost more than the share
            ``max_overhead`` of the time.
        adapt: whether what is measured changes how the ranks divide the work. Steps keep their examples, but sums of
            their gradients are rounded otherwise than without.
        straggler_ratio: how much longer than the median a rank may take for its own work without an alert.
        json_lines: a file for one JSON object a step.
        prometheus: a file that ends with ``.prom``, in the folder that node_exporter's textfile collector reads.
        tensorboard: a folder; needs tensorboard to be installed.
        tell_server: whether the means over a round (rates, shares, the time of a step) go to the server with the
            update's metrics; else only the loss, and how many steps and examples.
        peak_flops: of one device, for the model FLOPs utilisation; None: as its maker says, where that is known.
    """

    every_steps: PositiveInt = 50
    max_overhead: Positive = 0.02
    adapt: bool = True
    straggler_ratio: float = Field(default=1.3, gt=1)
    json_lines: str | None = None
    prometheus: Annotated[str, Field(pattern=r"\.prom$")] | None = None
    tensorboard: str | None = None
    tell_server: bool = False
    peak_flops: Positive | None = None


class ClusterSettings(Settings):
    """What holds for every task that this site spreads over its machines.

    Attributes:
        micro_batch_size: how many examples go through the model at once. A step's batch is cut into micro-batches of
            so many, whatever the layout; each has its own random numbers and batch statistics. None: as many as one
            rank's share of a step.
        schedule: in which order pipeline stages work on their micro-batches.
        precision: what the matrix products are computed in; weights, their optimizer and the update stay as built.
        recompute: keep only the inputs of each block and compute the rest again in the backward pass.
        compression: of gradients between replicas (not with ``shard``, where bf16 reduces in bfloat16).
        checkpoint_seconds: how often a round's training is saved.
        checkpoints: where to: a folder that all machines share, or a URL that fsspec knows; None: in the site's home.
        keep_checkpoints: how many of them are kept.
        machines: how many machines (agents) train together; ``min_machines`` suffice if some are lost.
        processes_per_machine: None: as many as the layout needs on each.
        address: ``host:port`` where the other machines reach this one's store; port 0 takes a free one.
        max_restarts: how often lost ranks are started again in a round.
        collective_timeout_seconds: a rank that waits longer for others is stuck; all are then dumped and restarted.
        grace_seconds: from SIGTERM until a rank must have saved and gone.
        observe: what is recorded of training.
    """

    micro_batch_size: PositiveInt | None = None
    schedule: PipelineSchedule = "1f1b"
    precision: Literal["as-built", "bf16", "fp16"] = "as-built"
    recompute: bool = False
    compression: Literal["none", "bf16", "fp16", "powersgd"] = "none"
    checkpoint_seconds: Positive = 300.0
    checkpoints: str | None = None
    keep_checkpoints: PositiveInt = 2
    machines: PositiveInt = 1
    min_machines: PositiveInt = 1
    processes_per_machine: PositiveInt | None = None
    address: str = "localhost:0"
    max_restarts: int = Field(default=3, ge=0)
    collective_timeout_seconds: Positive = 120.0
    grace_seconds: Positive = 25.0
    observe: ObserveSettings = ObserveSettings()

    @model_validator(mode="after")
    def _finite_memory(self) -> ClusterSettings:
        if self.compression == "powersgd" and self.precision == "fp16":
            raise ValueError('powersgd remembers what overflows in float16 for ever: choose precision = "bf16"')
        return self

    @model_validator(mode="after")
    def _enough_machines(self) -> ClusterSettings:
        if self.min_machines > self.machines:
            raise ValueError(f"min_machines is {self.min_machines}, more than the {self.machines} machines")
        return self


def validate_dpsgd_layout(layout: ParallelLayout, settings: ClusterSettings) -> None:
    """Refuse what DP-SGD cannot train in.

    Raises:
        ConfigError: the layout has pipeline stages, or the precision needs a loss scale.
    """
    if layout.pp > 1:
        raise ConfigError(
            f"DP-SGD cannot train in pp = {layout.pp} stages: no stage sees an example's whole gradient before the "
            "next micro-batch comes",
            hint="choose a layout of dp, shard and tp for this task",
        )
    if settings.precision == "fp16":
        raise ConfigError(
            'DP-SGD has no loss scale, which precision = "fp16" needs', hint='set precision = "bf16" in [cluster]'
        )


def adapt_for_dpsgd(settings: ClusterSettings) -> ClusterSettings:
    """The settings without what DP-SGD does not use: clipped sums travel as they are, and are dealt evenly."""
    observe = settings.observe.model_copy(update={"adapt": False})
    return settings.model_copy(update={"compression": "none", "observe": observe})
