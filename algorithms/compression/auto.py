"""The controller of ``compression.name = "auto"``: the most precise codec whose transfer fits a time budget.

A *ladder* lists the candidates for one kind of transfer, from full precision to the smallest. It has only dense codecs.
Sparsifying ones can overshoot and mislead robust rules, which nobody would expect of a choice that they did not make.
"""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from typing import Final, TypeAlias

from ...models.layout import Layout
from ...models.modelfile import round_bytes
from ...plan import Compression, Plan
from ...protos.bounds import MIN_TIMED_BYTES
from .downloads import max_patch_bytes
from .uploads import UpdateCompressor

Ladder: TypeAlias = dict[str, int]  # the bytes of a transfer by codec, in decreasing order

FULL: Final = "none"
CODECS: Final = ("bf16", "int8", "int4")
# A link this fast does not count as congested. Busy machines can measure a link of 100 Mbit/s at half of its speed.
FAST_BYTES_PER_SECOND: Final = 25e6 / 8
MIN_BUDGET_SECONDS: Final = 1.0
TRAINING_SHARE: Final = 0.25  # of the sites' median training time, which a transfer may take
# The hysteresis: a more precise codec must have fitted this share of the budget in all but one of the latest transfers.
RECOVERY_SHARE, RECOVERY_TRANSFERS = 0.8, 4


def compute_budget(settings: Compression, full_bytes: int, training_seconds: Sequence[float]) -> float:
    """Return the seconds that a transfer may take, given its uncompressed size and the sites' training times."""
    if settings.transfer_seconds is not None:
        return settings.transfer_seconds
    training = statistics.median(training_seconds) if training_seconds else 0.0
    return max(MIN_BUDGET_SECONDS, TRAINING_SHARE * training, full_bytes / FAST_BYTES_PER_SECOND)


def choose_codec(ladder: Ladder, current: str, throughputs: Sequence[float], budget_seconds: float) -> str:
    """Return the codec for a link's next transfer, given the bytes per second of its latest ones, oldest first.

    One slow transfer selects a smaller codec, because each further one would delay a round. The way back is slower,
    so that a link near a threshold keeps its codec.
    """
    current = fit_to_ladder(ladder, current)
    if not throughputs:
        return current
    needed = _find_fitting(ladder, throughputs[-1] * budget_seconds)
    if ladder[needed] < ladder[current]:
        return needed
    recent = sorted(throughputs[-RECOVERY_TRANSFERS:])
    sustained = recent[1] if len(recent) == RECOVERY_TRANSFERS else recent[0]  # a busy receiver causes low outliers
    affordable = _find_fitting(ladder, min(sustained, throughputs[-1]) * RECOVERY_SHARE * budget_seconds)
    return affordable if ladder[affordable] > ladder[current] else current


def fit_to_ladder(ladder: Ladder, codec: str) -> str:
    """Return ``codec`` or, if the ladder has lost it, the nearest more precise one."""
    order = (FULL, *CODECS)
    return next(name for name in reversed(order[: order.index(codec) + 1]) if name in ladder)


def build_ladder(sizes: Mapping[str, int]) -> Ladder:
    """Keep full precision, which comes first, and each codec that is smaller than those before it.

    A codec is left out if its transfers are too small to be timed, because the link's recovery would go unnoticed.
    """
    ladder = {FULL: sizes[FULL]}
    for codec, num_bytes in sizes.items():
        if MIN_TIMED_BYTES <= num_bytes < min(ladder.values()):
            ladder[codec] = num_bytes
    return ladder


def build_upload_ladder(plan: Plan, layout: Layout) -> Ladder:
    """Return the ladder of plain uploads. ``layout`` includes the algorithm's extras."""
    is_mean = plan.aggregator.name == "mean" and not plan.aggregator.pre
    has_feedback = plan.compression is not None and plan.compression.error_feedback is not False
    # A robust rule could take the error of 4 bits for an attack, and control variates would absorb it.
    codecs = CODECS if is_mean and has_feedback and plan.algorithm is None else CODECS[:-1]
    return build_ladder({FULL: layout.update_bytes} | {name: _compressor(name).max_bytes(layout) for name in codecs})


def build_download_ladder(plan: Plan, layout: Layout) -> Ladder:
    """Return the ladder of downloads."""
    codecs = CODECS if plan.algorithm is None else CODECS[:-1]
    sizes = {name: max_patch_bytes(Compression(name=name), layout) for name in codecs}
    return build_ladder({FULL: round_bytes(layout)} | sizes)


def identify_compressor(plan: Plan, round: int, layout: Layout, num_bytes: int) -> UpdateCompressor | None:
    """Return the compressor that decodes an upload of ``round``, or None if it is not compressed.

    Under "auto", the size identifies the codec. An update thus stays valid if the choice changes before it arrives,
    and a site that does not know "auto" can send it whole.
    """
    if not plan.adapts_uploads:
        return UpdateCompressor.for_plan(plan, round)
    if num_bytes == layout.update_bytes:
        return None
    return next((one for one in map(_compressor, CODECS) if one.max_bytes(layout) == num_bytes), None)


def _compressor(codec: str) -> UpdateCompressor:
    return UpdateCompressor(Compression(name=codec), round=1, seed=0)  # these codecs decode alike in every round


def _find_fitting(ladder: Ladder, max_bytes: float) -> str:
    return next((codec for codec, num_bytes in ladder.items() if num_bytes <= max_bytes), list(ladder)[-1])
