"""Estimate the step time and peak memory of a layout (mix of data, tensor and pipeline parallelism).

A ``Block`` holds the costs of one of the model's sequential submodules, and ``numbers`` gives the bytes per parameter.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import ceil

from ..model.partition import balance_stages
from .hardware import Hardware
from .model import Block, CostModel, ParameterBytes


@dataclass(frozen=True, slots=True, kw_only=True)
class Candidate:
    """A layout with its micro-batch and activation checkpointing settings.

    Attributes:
        dp, tp, pp, shard: Data-, tensor- and pipeline-parallel degrees, and whether FSDP shards the replicas.
        micro: Micro-batch size.
        recompute: Use activation checkpointing.
        virtual: Virtual pipeline stages per rank.
    """

    dp: int
    tp: int
    pp: int
    micro: int
    shard: bool = False
    recompute: bool = False
    virtual: int = 1

    @property
    def num_ranks(self) -> int:
        """World size of the layout."""
        return self.dp * self.tp * self.pp


@dataclass(frozen=True, slots=True, kw_only=True)
class CostEstimate:
    """Estimated step time of the slowest rank, in seconds, and memory of the fullest rank.

    Attributes:
        memory_bytes: Total memory, including activations.
        state_bytes: Memory for weights, gradients and optimizer state.
        compute: Forward and backward time.
        tp, pp, dp: Exposed communication time on each axis.
        bubble: Pipeline idle time.
        update: Optimizer time.
    """

    candidate: Candidate
    memory_bytes: float
    state_bytes: float
    compute: float
    tp: float
    pp: float
    bubble: float
    dp: float
    update: float

    @property
    def seconds(self) -> float:
        """Total step time."""
        return self.compute + self.tp + self.pp + self.bubble + self.dp + self.update


@dataclass(frozen=True, slots=True)
class PipelinePart:
    """Combined cost of the blocks on one pipeline rank, representing all ranks with the same cost.

    Attributes:
        place: The lowest such rank, which has the most micro-batches in flight.
        count: Number of such ranks.
        blocks: Sum of the rank's blocks.
        widest, deepest: Largest parameter count and largest saved activation size of any one block.
    """

    place: int
    count: int
    blocks: Block
    widest: float
    deepest: float


def split_pipeline(blocks: Sequence[Block], pp: int, virtual: int) -> tuple[PipelinePart, ...]:
    """Assign blocks to pipeline ranks, balanced by time. Rank r gets stages r, r + pp, and so on."""
    stages = balance_stages([block.seconds for block in blocks], pp * virtual)
    parts: dict[tuple[Block, float, float], PipelinePart] = {}
    for rank in range(pp):
        own = [blocks[i] for stage in stages[rank::pp] for i in stage]
        key = (_sum(own), max(b.parameters for b in own), max(b.kept_bytes for b in own))
        place, count = (parts[key].place, parts[key].count) if key in parts else (rank, 0)
        parts[key] = PipelinePart(place, count + 1, *key)
    return tuple(parts.values())


def _sum(blocks: Sequence[Block]) -> Block:
    """Sum the blocks' costs, taking the maximum of ``exchanged_bytes``."""

    def total(name: str) -> float:
        return float(sum(getattr(block, name) for block in blocks))

    return Block(
        name="",
        parameters=total("parameters"),
        trained=total("trained"),
        trained_tensors=total("trained_tensors"),
        forward_seconds=total("forward_seconds"),
        backward_seconds=total("backward_seconds"),
        kept_bytes=total("kept_bytes"),
        output_bytes=total("output_bytes"),
        call_seconds=total("call_seconds"),
        exchanges=total("exchanges"),
        exchanged_bytes=max(block.exchanged_bytes for block in blocks),
    )


def estimate(
    model: CostModel, hardware: Hardware, batch: int, numbers: ParameterBytes, candidate: Candidate
) -> CostEstimate:
    """Estimate a step of ``batch`` examples under ``candidate``. See ``estimate_parts``."""
    blocks = model.blocks(candidate.tp)
    hop = max(block.output_bytes for block in blocks)
    return estimate_parts(
        split_pipeline(blocks, candidate.pp, candidate.virtual), hop, hardware, batch, numbers, candidate
    )


def estimate_parts(
    pipeline: Sequence[PipelinePart],
    hop_bytes: float,
    hardware: Hardware,
    batch: int,
    numbers: ParameterBytes,
    candidate: Candidate,
) -> CostEstimate:
    """Estimate a step of ``batch`` examples, each sending at most ``hop_bytes`` between stages.

    The step time is set by the slowest stage of the replica with the most micro-batches. With p equal stages and m
    micro-batches the bubble is (p-1)/(m+p-1) of the step, and virtual stages divide it (arXiv 2104.04473, section 2.2).
    The gradient all-reduce overlaps with the last micro-batch as far as ``hardware.overlap`` allows. FSDP needs two
    all-gathers and one reduce-scatter per micro-batch, which overlap with all computation.
    """
    c = candidate
    micro = min(c.micro, batch)
    m = ceil(ceil(batch / micro) / c.dp)
    ranks = [_estimate_rank(part, hardware, numbers, c, micro, m) for part in pipeline]
    slowest = max(ranks, key=lambda rank: rank.pace)
    hop = hardware.link(c.tp * c.pp).send(micro * hop_bytes) if c.pp > 1 else 0.0
    waiting = sum(part.count * rank.pace for part, rank in zip(pipeline, ranks, strict=True)) - slowest.pace
    traffic = max(_dp_seconds(part.blocks, hardware, numbers, c, m) for part in pipeline)
    hidden = hardware.overlap * slowest.pace * (m if c.shard else 1)
    fullest = max(ranks, key=lambda rank: rank.state + rank.activations)
    return CostEstimate(
        candidate=c,
        memory_bytes=fullest.state + fullest.activations,
        state_bytes=fullest.state,
        compute=m * slowest.compute,
        tp=m * slowest.tp,
        pp=2 * m * c.virtual * hop,
        bubble=waiting / c.virtual + 2 * (c.pp - 1) * hop,
        dp=max(0.0, traffic - hidden),
        update=max(rank.update for rank in ranks),
    )


@dataclass(frozen=True, slots=True)
class _RankCost:
    """Cost of one pipeline rank: seconds per micro-batch, seconds per optimizer step and peak bytes."""

    compute: float
    tp: float
    update: float
    state: float
    activations: float

    @property
    def pace(self) -> float:
        """Seconds per micro-batch, including tensor-parallel communication."""
        return self.compute + self.tp


def _estimate_rank(
    part: PipelinePart, hardware: Hardware, numbers: ParameterBytes, c: Candidate, micro: int, num_micro: int
) -> _RankCost:
    b = part.blocks
    passes = 3 if c.recompute else 2
    recomputation = b.forward_seconds if c.recompute else 0.0
    state = b.trained * numbers.trained + (b.parameters - b.trained) * numbers.frozen
    kept = _in_flight(part.place, num_micro, c) / c.virtual * (b.output_bytes if c.recompute else b.kept_bytes)
    replicas = c.dp if c.shard else 1
    dtensor = hardware.sharing_seconds if c.tp > 1 else 0.0
    gathered = 2 * part.widest * numbers.gathered if c.shard else 0.0
    return _RankCost(
        compute=(micro * (b.seconds + recomputation) + b.call_seconds) * hardware.slowdown(c.num_ranks),
        tp=passes * b.exchanges * (hardware.link(c.tp).all_reduce(c.tp, micro * b.exchanged_bytes) + dtensor / 2),
        update=hardware.update(b.trained_tensors, b.trained / replicas) * hardware.slowdown(c.num_ranks),
        state=state / replicas + gathered,
        activations=micro * (kept + (part.deepest if c.recompute else 0.0)),
    )


def _dp_seconds(b: Block, hardware: Hardware, numbers: ParameterBytes, c: Candidate, num_micro: int) -> float:
    """Return the data-parallel communication time per step, before overlap."""
    gradients = hardware.all_reduce(c.dp, c.tp * c.pp, b.trained * numbers.exchanged)
    if not c.shard:
        return gradients
    weights = hardware.all_reduce(c.dp, c.tp * c.pp, b.parameters * numbers.gathered)
    return num_micro * (weights + gradients / 2)


def _in_flight(place: int, num_micro: int, c: Candidate) -> float:
    """Return the peak number of in-flight micro-batches on a pipeline rank (arXiv 2104.04473, section 2.2)."""
    if c.virtual == 1:
        return min(num_micro, c.pp - place)
    return min(num_micro * c.virtual, 2 * (c.pp - place - 1) + (c.virtual - 1) * c.pp + 1)
