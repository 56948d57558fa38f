"""The verdict on a classifier's predicted risks, apart from how well they rank. These functions are pure."""

from __future__ import annotations

from .gain import Json
from .skill import format_interval, get_performance, has_excess_loss

# Factors by which the rate ratio and the slope differ from 1.
NEGLIGIBLE = 1.1
TOLERATED = 1.25
LARGE = 1.5
_NAMES = {"rate_ratio": "predicted over observed rate", "slope": "calibration slope"}


def judge_calibration(round: Json) -> tuple[bool | None, list[str]]:
    """Return whether a round's model is calibrated, or None if that is unclear, and sentences that say so."""
    risks = get_performance(round).get("risks", {})
    known = {label: risks[name] for name, label in _NAMES.items() if name in risks}
    figures = [f"{label} {format_interval(one)}" for label, one in known.items()]
    if has_excess_loss(round):
        figures.append(f"log loss {format_interval(risks['excess_loss'])} above that of a constant")
    listed = ", ".join(figures)
    if has_excess_loss(round) or any(map(_is_off, known.values())):
        fix = "Before using them as risks, recalibrate with 'foedus site adapt'."
        return False, [f"Its probabilities are miscalibrated: {listed}.", fix]
    if sum(map(_is_close, known.values())) == len(_NAMES):
        return True, [f"Its probabilities are calibrated: {listed}."]
    if known:
        return None, [f"Its calibration is uncertain: {listed}."]
    return None, []


def _is_off(factor: Json) -> bool:
    if _is_within(factor["value"], TOLERATED):
        return False
    return bool(factor["low"] > NEGLIGIBLE or factor["high"] < 1 / NEGLIGIBLE)


def _is_close(factor: Json) -> bool:
    return _is_within(factor["value"], TOLERATED) and all(_is_within(factor[end], LARGE) for end in ("low", "high"))


def _is_within(value: float, factor: float) -> bool:
    return 1 / factor <= value <= factor
