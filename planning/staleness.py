"""Staleness weights for updates that were trained from an earlier model."""

from __future__ import annotations

from ..plan import Buffer
from ..privacy.secagg.parameters.descriptor import FRESH_WEIGHT


def staleness_weight(buffer: Buffer, delay: int) -> float:
    """Return the weight s(δ) ≤ 1 of an update whose base model is δ = ``delay`` versions old; s(0) = 1."""
    match buffer.staleness:
        case "constant":
            return 1.0
        case "polynomial":
            return float((1 + delay) ** -buffer.exponent)
        case "hinge":
            return 1 / (buffer.slope * max(0, delay - buffer.grace) + 1)


def discount(buffer: Buffer | None, delay: int) -> float:
    """Return the factor that scales a stale update before the aggregation rule sees it.

    It is s(δ) for FedBuff (Nguyen et al. 2022, algorithm 1) and α s(δ) for FedAsync (Xie et al. 2019, algorithm 1).
    Weights are not renormalised, so stale updates give a shorter step. Late updates in synchronous runs, which have no
    ``buffer``, use the FedBuff defaults. α is ``buffer.mixing``.
    """
    buffer = buffer or Buffer(size=1)
    return staleness_weight(buffer, delay) * (buffer.mixing if buffer.algorithm == "fedasync" else 1.0)


def tabulate_staleness_weights(buffer: Buffer) -> tuple[int, ...]:
    """Return the secure aggregation weights for staleness 0, 1, 2 …, in units of 1/1024."""
    return tuple(round(FRESH_WEIGHT * discount(buffer, age)) for age in range(buffer.max_staleness + 1))
