"""A plan in words, and as a table."""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil

from ....core.output import table
from .estimate import Candidate, Estimate
from .hardware import Hardware
from .search import SearchResult

MAX_ROWS = 16
WORTHWHILE_SPEEDUP = 1.2
HEADINGS = (
    "dp", "tp", "pp", "shard", "micro-batch", "recompute", "memory GB",
    "step s", "compute", "tp", "pp", "bubble", "dp", "update", "verdict",
)  # fmt: skip


def explain_choice(plan: SearchResult, hardware: Hardware) -> str:
    """Why the chosen layout, in the order in which one decides: replicate, shard, then tensor, then pipeline."""
    c = plan.chosen.candidate
    needed, room = f"{plan.alone.memory_bytes / 1e9:.2g} GB", f"{hardware.memory_bytes / 1e9:.2g} GB"
    fits = plan.alone.memory_bytes <= hardware.memory_bytes
    if c.num_ranks == 1:
        return f"One process needs {needed} of {room}, and no layout of {hardware.num_devices} is much faster."
    why = f"One process needs {needed} and has {room}: "
    why += "it fits" if fits else "it does not fit"
    if c.dp > 1:
        why += f"; {c.dp} replicas share a step"
        why += ", and its weights, which is faster than to recompute or to divide layers" if c.shard and fits else ""
        why += ", and its weights" if c.shard and not fits else ""
    if c.tp > 1:
        where = "inside a machine, where links are fast" if c.tp <= hardware.per_machine else "across machines"
        why += f"; each layer is shared by {c.tp} ranks {where}"
    if c.pp > 1:
        why += f"; {c.pp} stages share the layers, as stages send little"
    if c.recompute:
        why += "; activations are computed again to save memory"
    return f"{why}."


def describe(candidate: Candidate) -> str:
    """Such as "dp 4 (sharded) x tp 2, micro-batches of 8"."""
    axes = [f"dp {candidate.dp}" + (" (sharded)" if candidate.shard else "")]
    axes += [f"tp {candidate.tp}"] if candidate.tp > 1 else []
    axes += [f"pp {candidate.pp}"] if candidate.pp > 1 else []
    stages = f", {candidate.virtual} stages a rank" if candidate.virtual > 1 else ""
    again = ", recomputing activations" if candidate.recompute else ""
    return f"{' x '.join(axes)}, micro-batches of {candidate.micro}{stages}{again}"


def accumulation_steps(candidate: Candidate, batch_size: int) -> int:
    """How many micro-batches a replica goes through, at most, before a step."""
    return ceil(ceil(batch_size / candidate.micro) / candidate.dp)


def precision_advice(half_speedup: float) -> str:
    """What a measured speedup of products in bfloat16 speaks for. It rounds them, so the site decides."""
    if half_speedup < WORTHWHILE_SPEEDUP:
        return 'Leave precision = "as-built": products in bfloat16 are not much faster here, or fail.'
    return (
        f'With precision = "bf16" a pass is {half_speedup:.1f} times as fast, and products are rounded to 8 bits: '
        "set it and plan again, if the task allows."
    )


def plan_table(plan: SearchResult, hardware: Hardware) -> str:
    """The candidates side by side, the chosen one first, and what was refused from the start."""
    rows = [_row(found, compare_with_chosen(found, plan, hardware)) for found in _shown(plan)]
    lines = [table(HEADINGS, rows)]
    left = len(plan.considered) + 1 - len(rows)
    lines += [f"and {left} more"] if left > 0 else []
    lines += [f"tp {tp}: {reason}" for tp, reason in plan.refused]
    return "\n".join(lines)


def plan_data(plan: SearchResult, hardware: Hardware) -> dict[str, object]:
    """The same for programs; seconds and bytes."""
    return {
        "chosen": _data(plan.chosen, "chosen"),
        "considered": [_data(found, compare_with_chosen(found, plan, hardware)) for found in _shown(plan)[1:]],
        "refused": [{"tp": tp, "reason": reason} for tp, reason in plan.refused],
        "alone_bytes": plan.alone.memory_bytes,
        "device_bytes": hardware.memory_bytes,
        "guide": explain_choice(plan, hardware),
    }


def compare_with_chosen(found: Estimate, plan: SearchResult, hardware: Hardware) -> str:
    """What speaks against a candidate, compared with the chosen one."""
    if found == plan.chosen:
        return "chosen"
    if found.memory_bytes > hardware.memory_bytes:
        kind = "weights and optimizer" if found.state_bytes > hardware.memory_bytes else "activations"
        return f"does not fit {hardware.memory_bytes / 1e9:.3g} GB: {kind}"
    slower = found.seconds / plan.chosen.seconds - 1
    return f"{slower:.0%} slower" if slower > 0 else f"{-slower:.0%} faster, but less simple"


def _shown(plan: SearchResult) -> Sequence[Estimate]:
    """The chosen one, the fastest others, and plain replicas, where one starts."""
    others = [found for found in plan.considered if found != plan.chosen]
    most = max(found.candidate.dp for found in plan.considered)
    plain = [
        found
        for found in others[MAX_ROWS - 1 :]
        if found.candidate.dp == most and not found.candidate.shard and found.candidate.num_ranks == most
    ]
    return [plan.chosen, *others[: MAX_ROWS - 1], *plain]


def _row(found: Estimate, judged: str) -> Sequence[object]:
    c = found.candidate
    parts = (found.seconds, found.compute, found.tp, found.pp, found.bubble, found.dp, found.update)
    stages = f"{c.pp} x {c.virtual}" if c.virtual > 1 else c.pp
    flags = ("yes" if c.shard else "no", c.micro, "yes" if c.recompute else "no")
    return (c.dp, c.tp, stages, *flags, f"{found.memory_bytes / 1e9:.3g}", *(f"{s:.3g}" for s in parts), judged)


def _data(found: Estimate, judged: str) -> dict[str, object]:
    c = found.candidate
    return {
        "dp": c.dp, "tp": c.tp, "pp": c.pp, "shard": c.shard, "virtual": c.virtual, "micro_batch_size": c.micro,
        "recompute": c.recompute, "memory_bytes": found.memory_bytes, "state_bytes": found.state_bytes,
        "seconds": found.seconds, "compute_seconds": found.compute, "tp_seconds": found.tp, "pp_seconds": found.pp,
        "bubble_seconds": found.bubble, "dp_seconds": found.dp, "update_seconds": found.update, "verdict": judged,
    }  # fmt: skip
