"""What an update weighs that was trained from an earlier model."""

from __future__ import annotations

from ...plan import Buffer
from ...privacy.secagg.parameters.descriptor import FRESH_WEIGHT


def staleness_weight(buffer: Buffer, delay: int) -> float:
    """s(δ), for an update from the model of δ = ``delay`` models ago: 1 for a fresh one, never more."""
    match buffer.staleness:
        case "constant":
            return 1.0
        case "polynomial":
            return float((1 + delay) ** -buffer.exponent)
        case "hinge":
            return 1 / (buffer.slope * max(0, delay - buffer.grace) + 1)


def discount(buffer: Buffer | None, delay: int) -> float:
    """What an update of that age is scaled by before the rule looks.

    Under FedBuff s(δ) (Nguyen et al. 2022, algorithm 1), under FedAsync α s(δ) (Xie et al. 2019, algorithm 1). The
    weights are not made to sum to 1 again: updates that are all stale make a shorter step than fresh ones, and never a
    longer one. Without a buffer, for a late update that a synchronous round has kept, as FedBuff does by default.
    """
    buffer = buffer or Buffer(size=1)
    return staleness_weight(buffer, delay) * (buffer.mixing if buffer.algorithm == "fedasync" else 1.0)


def tabulate_staleness_weights(buffer: Buffer) -> tuple[int, ...]:
    """What an update weighs in a secure sum whose model is 0, 1, 2 … models old, in 1024ths."""
    return tuple(round(FRESH_WEIGHT * discount(buffer, age)) for age in range(buffer.max_staleness + 1))
