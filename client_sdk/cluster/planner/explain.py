"""Format the parallelism planner's result as text, a table or JSON.

``dp``, ``tp`` and ``pp`` are data, tensor and pipeline parallelism. ``plan.alone`` is the single-process baseline.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil

from ....core.output import table
from .estimate import Candidate, CostEstimate
from .hardware import Hardware
from .search import SearchResult

MAX_ROWS = 16
WORTHWHILE_SPEEDUP = 1.2  # smallest bfloat16 speed-up for which it is recommended
HEADINGS = (
    "dp", "tp", "pp", "shard", "micro-batch", "recompute", "memory GB",
    "step s", "compute", "tp", "pp", "bubble", "dp", "update", "verdict",
)  # fmt: skip


def explain_choice(plan: SearchResult, hardware: Hardware) -> str:
    """Explain the chosen layout in the usual order of decisions: replication, FSDP, TP, then pipelining."""
    c = plan.chosen.candidate
    needed, room = f"{plan.alone.memory_bytes / 1e9:.2g} GB", f"{hardware.memory_bytes / 1e9:.2g} GB"
    fits = plan.alone.memory_bytes <= hardware.memory_bytes
    if c.num_ranks == 1:
        return (
            f"One process needs {needed} of {room} of memory, "
            f"and no layout on {hardware.num_devices} devices is much faster."
        )
    why = f"One process needs {needed} and has {room}: "
    why += "it fits" if fits else "it does not fit"
    if c.dp > 1:
        why += f"; {c.dp} replicas split each batch"
        why += " and shard the weights, which is faster than recomputation or tp" if c.shard and fits else ""
        why += " and shard the weights" if c.shard and not fits else ""
    if c.tp > 1:
        where = "inside a machine, where links are fast" if c.tp <= hardware.per_machine else "across machines"
        why += f"; each layer is sharded across {c.tp} ranks {where}"
    if c.pp > 1:
        why += f"; {c.pp} pipeline stages split the layers, which needs little communication"
    if c.recompute:
        why += "; activations are recomputed to save memory"
    return f"{why}."


def describe(candidate: Candidate) -> str:
    """Format a candidate, for example as "dp 4 (sharded) x tp 2, micro-batches of 8"."""
    axes = [f"dp {candidate.dp}" + (" (sharded)" if candidate.shard else "")]
    axes += [f"tp {candidate.tp}"] if candidate.tp > 1 else []
    axes += [f"pp {candidate.pp}"] if candidate.pp > 1 else []
    stages = f", {candidate.virtual} stages per rank" if candidate.virtual > 1 else ""
    recompute = ", recomputing activations" if candidate.recompute else ""
    return f"{' x '.join(axes)}, micro-batches of {candidate.micro}{stages}{recompute}"


def accumulation_steps(candidate: Candidate, batch_size: int) -> int:
    """Return the maximum number of micro-batches per replica and step."""
    return ceil(ceil(batch_size / candidate.micro) / candidate.dp)


def precision_advice(half_speedup: float) -> str:
    """Recommend a precision from the measured bfloat16 speed-up.

    It changes results, so it is never set automatically.
    """
    if half_speedup < WORTHWHILE_SPEEDUP:
        return 'Leave precision = "as-built": bfloat16 is not much faster here, or the model fails with it.'
    return (
        f'With precision = "bf16" a pass is {half_speedup:.1f} times as fast, but has only 8 significant bits: '
        "set it and plan again, if the task allows."
    )


def plan_table(plan: SearchResult, hardware: Hardware) -> str:
    """Tabulate the candidates, chosen one first, followed by the rejected tensor-parallel degrees."""
    rows = [_to_row(cost, compare_with_chosen(cost, plan, hardware)) for cost in _select_rows(plan)]
    lines = [table(HEADINGS, rows)]
    left = len(plan.considered) + 1 - len(rows)
    lines += [f"and {left} more"] if left > 0 else []
    lines += [f"tp {tp}: {reason}" for tp, reason in plan.refused]
    return "\n".join(lines)


def plan_data(plan: SearchResult, hardware: Hardware) -> dict[str, object]:
    """Return the search result as JSON data, in seconds and bytes."""
    return {
        "chosen": _to_json(plan.chosen, "chosen"),
        "considered": [_to_json(cost, compare_with_chosen(cost, plan, hardware)) for cost in _select_rows(plan)[1:]],
        "refused": [{"tp": tp, "reason": reason} for tp, reason in plan.refused],
        "alone_bytes": plan.alone.memory_bytes,
        "device_bytes": hardware.memory_bytes,
        "guide": explain_choice(plan, hardware),
    }


def compare_with_chosen(found: CostEstimate, plan: SearchResult, hardware: Hardware) -> str:
    """Explain why a candidate was not chosen."""
    if found == plan.chosen:
        return "chosen"
    if found.memory_bytes > hardware.memory_bytes:
        kind = "weights and optimizer" if found.state_bytes > hardware.memory_bytes else "activations"
        return f"does not fit {hardware.memory_bytes / 1e9:.3g} GB: {kind}"
    slower = found.seconds / plan.chosen.seconds - 1
    return f"{slower:.0%} slower" if slower > 0 else f"{-slower:.0%} faster, but less simple"


def _select_rows(plan: SearchResult) -> Sequence[CostEstimate]:
    """Select the chosen candidate, the fastest alternatives, and plain data parallelism as a baseline."""
    others = [cost for cost in plan.considered if cost != plan.chosen]
    most = max(cost.candidate.dp for cost in plan.considered)
    plain = [
        cost
        for cost in others[MAX_ROWS - 1 :]
        if cost.candidate.dp == most and not cost.candidate.shard and cost.candidate.num_ranks == most
    ]
    return [plan.chosen, *others[: MAX_ROWS - 1], *plain]


def _to_row(cost: CostEstimate, verdict: str) -> Sequence[object]:
    c = cost.candidate
    parts = (cost.seconds, cost.compute, cost.tp, cost.pp, cost.bubble, cost.dp, cost.update)
    stages = f"{c.pp} x {c.virtual}" if c.virtual > 1 else c.pp
    flags = ("yes" if c.shard else "no", c.micro, "yes" if c.recompute else "no")
    return (c.dp, c.tp, stages, *flags, f"{cost.memory_bytes / 1e9:.3g}", *(f"{s:.3g}" for s in parts), verdict)


def _to_json(cost: CostEstimate, verdict: str) -> dict[str, object]:
    c = cost.candidate
    return {
        "dp": c.dp, "tp": c.tp, "pp": c.pp, "shard": c.shard, "virtual": c.virtual, "micro_batch_size": c.micro,
        "recompute": c.recompute, "memory_bytes": cost.memory_bytes, "state_bytes": cost.state_bytes,
        "seconds": cost.seconds, "compute_seconds": cost.compute, "tp_seconds": cost.tp, "pp_seconds": cost.pp,
        "bubble_seconds": cost.bubble, "dp_seconds": cost.dp, "update_seconds": cost.update, "verdict": verdict,
    }  # fmt: skip
