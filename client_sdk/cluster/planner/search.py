"""The fastest layout that fits."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import TypeVar

from ....errors import ConfigError
from .estimate import Candidate, Estimate, estimate, estimate_parts, split_pipeline
from .hardware import Hardware
from .model import Block, CostModel, ParameterBytes

T = TypeVar("T")

SLOWDOWN_TOLERANCE = 1.03  # so little slower, a simpler layout is better
FEW_DEVICES = 16  # so many may stay idle where they do not help


@dataclass(frozen=True, slots=True, kw_only=True)
class SearchLimits:
    """What is settled already; None: to be found.

    Attributes:
        micro: examples in a micro-batch.
        shard, recompute: whether.
        virtual: stages a rank.
        max_pp: how many pipeline stages there can be at most.
    """

    micro: int | None = None
    shard: bool | None = None
    recompute: bool | None = None
    virtual: int | None = None
    max_pp: int | None = None


@dataclass(frozen=True, slots=True)
class SearchResult:
    """What a search found.

    Attributes:
        chosen: the fastest that fits, or one within 3 % of it that is simpler.
        considered: the fastest that fits of each (dp, tp, pp, shard), or the smallest where none does; fastest first.
        alone: what one process would need at the least, all by itself.
        refused: degrees of tensor parallelism that cannot be, and why.
    """

    chosen: Estimate
    considered: tuple[Estimate, ...]
    alone: Estimate
    refused: tuple[tuple[int, str], ...]


def search(
    model: CostModel, hardware: Hardware, batch: int, numbers: ParameterBytes, limits: SearchLimits = SearchLimits()
) -> SearchResult:
    """Try all layouts of ``hardware`` for steps of ``batch`` examples.

    Raises:
        ConfigError: none fits the memory.
    """
    best: dict[tuple[int, int, int, bool], Estimate] = {}
    fits: list[Estimate] = []
    for blocks, tp, pp, virtual in _pipelines(model, hardware, limits):
        pipeline, hop = split_pipeline(blocks, pp, virtual), max(block.output_bytes for block in blocks)
        for c in _candidates(hardware, batch, limits, tp, pp, virtual):
            found = estimate_parts(pipeline, hop, hardware, batch, numbers, c)
            if found.memory_bytes <= hardware.memory_bytes:
                fits.append(found)
            key = (c.dp, c.tp, c.pp, c.shard)
            best[key] = min(best.get(key, found), found, key=lambda e: _order(e, hardware))
    if not fits:
        least = min(best.values(), key=lambda e: e.memory_bytes)
        raise ConfigError(
            f"no layout fits: the least that a process needs is {least.memory_bytes / 1e9:.1f} GB, "
            f"it may fill {hardware.memory_bytes / 1e9:.1f} GB",
            hint="use more devices, smaller micro-batches or shorter inputs, or train adapters only",
        )
    fastest = min(e.seconds for e in fits)
    chosen = min((e for e in fits if e.seconds <= SLOWDOWN_TOLERANCE * fastest), key=_simplicity)
    considered = sorted(best.values(), key=lambda e: _order(e, hardware))
    single = Candidate(dp=1, tp=1, pp=1, micro=min(limits.micro or 1, batch), recompute=limits.recompute is not False)
    alone = estimate(model, hardware, batch, numbers, single)
    return SearchResult(chosen, tuple(considered), alone, tuple(_refused(model, hardware)))


def _order(found: Estimate, hardware: Hardware) -> tuple[bool, float]:
    over = found.memory_bytes > hardware.memory_bytes
    return over, found.memory_bytes if over else found.seconds


def _simplicity(found: Estimate) -> tuple[int, bool, bool, int, int, float]:
    c = found.candidate
    return (c.tp > 1) + 2 * (c.pp > 1), c.recompute, c.shard, c.virtual, c.num_ranks, found.seconds


def _pipelines(
    model: CostModel, hardware: Hardware, limits: SearchLimits
) -> Iterator[tuple[Sequence[Block], int, int, int]]:
    for tp in _tp_degrees(hardware):
        if model.refusal(tp):
            continue
        blocks = model.blocks(tp)
        most = hardware.num_devices // tp
        for pp in (n for n in range(1, min(most, len(blocks), limits.max_pp or most) + 1) if most % n == 0):
            for virtual in _one_of(limits.virtual, (1, 2)) if pp > 1 else (1,):
                if pp * virtual <= len(blocks):
                    yield blocks, tp, pp, virtual


def _candidates(
    hardware: Hardware, batch: int, limits: SearchLimits, tp: int, pp: int, virtual: int
) -> Iterator[Candidate]:
    for dp in _dp_degrees(min(hardware.num_devices // (tp * pp), batch)):
        for micro, recompute, shard in itertools.product(
            _micro_batches(batch, dp, pp, limits),
            _one_of(limits.recompute, (False, True)),
            _one_of(limits.shard, (False, True)) if dp > 1 else (False,),
        ):
            yield Candidate(dp=dp, tp=tp, pp=pp, micro=micro, shard=shard, recompute=recompute, virtual=virtual)


def _tp_degrees(hardware: Hardware) -> Iterator[int]:
    within = min(hardware.per_machine, hardware.num_devices)
    return (tp for tp in range(1, within + 1) if hardware.num_devices % tp == 0 and hardware.per_machine % tp == 0)


def _refused(model: CostModel, hardware: Hardware) -> Iterator[tuple[int, str]]:
    return ((tp, reason) for tp in _tp_degrees(hardware) if (reason := model.refusal(tp)))


def _dp_degrees(most: int) -> Sequence[int]:
    return range(1, most + 1) if most <= FEW_DEVICES else (most,)


def _micro_batches(batch: int, dp: int, pp: int, limits: SearchLimits) -> Sequence[int]:
    """Powers of two below a replica's share of a step, and the share itself."""
    if limits.micro is not None:
        return (min(limits.micro, batch),)
    share = -(-batch // dp)
    return sorted({*(1 << power for power in range(share.bit_length())), share, -(-share // pp)})


def _one_of(settled: T | None, choices: Sequence[T]) -> Sequence[T]:
    return choices if settled is None else (settled,)
