"""How long a step takes and how much memory it needs under one layout."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import ceil

from ..model.partition import balance_stages
from .hardware import Hardware
from .model import Block, CostModel, ParameterBytes


@dataclass(frozen=True, slots=True, kw_only=True)
class Candidate:
    """One way to train.

    Attributes:
        dp: replicas; with ``shard`` each holds a part of the weights.
        tp: ranks that share each layer; ``pp`` pipeline stages, ``virtual`` of them on each rank.
        micro: examples in a micro-batch.
        recompute: keep a block's input only.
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
        """How many devices that takes."""
        return self.dp * self.tp * self.pp


@dataclass(frozen=True, slots=True, kw_only=True)
class Estimate:
    """A step under one candidate, on its slowest and its fullest rank.

    Attributes:
        memory_bytes: weights, optimizer and activations; ``state_bytes`` of them are not activations.
        compute: seconds of matrix products and the like; ``tp``, ``pp`` and ``dp`` seconds of communication that
            nothing hides; ``bubble`` seconds of waiting for other stages; ``update`` seconds of the optimizer.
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
        """Of the whole step."""
        return self.compute + self.tp + self.pp + self.bubble + self.dp + self.update


@dataclass(frozen=True, slots=True)
class PipelinePart:
    """What one pipeline rank has, and every other rank that has the same.

    Attributes:
        place: the rank, from 0; of equal ones the first, which holds most micro-batches.
        count: how many ranks are like this.
        blocks: the sum of its blocks, with ``exchanged_bytes`` of each exchange.
        widest: parameters of its largest block; ``deepest`` the kept bytes of its largest block.
    """

    place: int
    count: int
    blocks: Block
    widest: float
    deepest: float


def split_pipeline(blocks: Sequence[Block], pp: int, virtual: int) -> tuple[PipelinePart, ...]:
    """The blocks of each pipeline rank, balanced by their time; rank r of p has stages r, r + p, and so on."""
    stages = balance_stages([block.seconds for block in blocks], pp * virtual)
    found: dict[tuple[Block, float, float], PipelinePart] = {}
    for rank in range(pp):
        own = [blocks[i] for stage in stages[rank::pp] for i in stage]
        key = (_sum(own), max(b.parameters for b in own), max(b.kept_bytes for b in own))
        place, count = (found[key].place, found[key].count) if key in found else (rank, 0)
        found[key] = PipelinePart(place, count + 1, *key)
    return tuple(found.values())


def _sum(blocks: Sequence[Block]) -> Block:
    """All of them as one; the bytes of an exchange are those of the largest."""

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
) -> Estimate:
    """A step of ``batch`` examples of ``model`` under ``candidate``; see ``estimate_parts``."""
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
) -> Estimate:
    """A step of ``batch`` examples, of which one hands at most ``hop_bytes`` from stage to stage.

    The slowest replica has the most micro-batches, the slowest stage sets the pace; the first micro-batch's way
    through the others is the bubble, (p-1)/(m+p-1) of the step where all are equal; ``virtual`` stages a rank divide
    it (arXiv 2104.04473, section 2.2). Gradients of replicas are summed while the last micro-batch goes back, as far as
    ``hardware.overlap`` allows; sharded weights are gathered twice and their gradients spread once for each
    micro-batch, during all computing.
    """
    c = candidate
    micro = min(c.micro, batch)
    m = ceil(ceil(batch / micro) / c.dp)
    ranks = [_rank(part, hardware, numbers, c, micro, m) for part in pipeline]
    slowest = max(ranks, key=lambda rank: rank.pace)
    hop = hardware.link(c.tp * c.pp).send(micro * hop_bytes) if c.pp > 1 else 0.0
    waiting = sum(part.count * rank.pace for part, rank in zip(pipeline, ranks, strict=True)) - slowest.pace
    traffic = max(_traffic(part.blocks, hardware, numbers, c, m) for part in pipeline)
    hidden = hardware.overlap * slowest.pace * (m if c.shard else 1)
    fullest = max(ranks, key=lambda rank: rank.state + rank.activations)
    return Estimate(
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
class _Rank:
    """Seconds of one micro-batch on a pipeline rank and of the step's update, and the bytes it holds at most."""

    compute: float
    tp: float
    update: float
    state: float
    activations: float

    @property
    def pace(self) -> float:
        return self.compute + self.tp


def _rank(
    part: PipelinePart, hardware: Hardware, numbers: ParameterBytes, c: Candidate, micro: int, num_micro: int
) -> _Rank:
    b = part.blocks
    passes = 3 if c.recompute else 2
    again = b.forward_seconds if c.recompute else 0.0
    state = b.trained * numbers.trained + (b.parameters - b.trained) * numbers.frozen
    kept = _in_flight(part.place, num_micro, c) / c.virtual * (b.output_bytes if c.recompute else b.kept_bytes)
    replicas = c.dp if c.shard else 1
    sharing = hardware.sharing_seconds if c.tp > 1 else 0.0
    gathered = 2 * part.widest * numbers.gathered if c.shard else 0.0
    return _Rank(
        compute=(micro * (b.seconds + again) + b.call_seconds) * hardware.slowdown(c.num_ranks),
        tp=passes * b.exchanges * (hardware.link(c.tp).all_reduce(c.tp, micro * b.exchanged_bytes) + sharing / 2),
        update=hardware.update(b.trained_tensors, b.trained / replicas) * hardware.slowdown(c.num_ranks),
        state=state / replicas + gathered,
        activations=micro * (kept + (part.deepest if c.recompute else 0.0)),
    )


def _traffic(b: Block, hardware: Hardware, numbers: ParameterBytes, c: Candidate, num_micro: int) -> float:
    """Seconds in which replicas exchange gradients, or gather weights and spread gradients."""
    gradients = hardware.all_reduce(c.dp, c.tp * c.pp, b.trained * numbers.exchanged)
    if not c.shard:
        return gradients
    weights = hardware.all_reduce(c.dp, c.tp * c.pp, b.parameters * numbers.gathered)
    return num_micro * (weights + gradients / 2)


def _in_flight(place: int, num_micro: int, c: Candidate) -> float:
    """How many of its stages' micro-batches a pipeline rank holds at most (arXiv 2104.04473, section 2.2)."""
    if c.virtual == 1:
        return min(num_micro, c.pp - place)
    return min(num_micro * c.virtual, 2 * (c.pp - place - 1) + (c.virtual - 1) * c.pp + 1)
