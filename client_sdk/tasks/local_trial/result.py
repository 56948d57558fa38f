"""The outcome of a local trial. It depends on the records without noise, and never leaves the site."""

from __future__ import annotations

from dataclasses import dataclass

FEWEST_UNITS = 250


@dataclass(frozen=True, slots=True)
class TrialResult:
    """A sentence or two for the administrator, or "" if the trial does not apply.

    Attributes:
        share: The part of ordinary training's gain that the plan keeps, or None if the records cannot tell.
        objects: The plan clearly loses most of that gain, even without noise.
    """

    text: str = ""
    share: float | None = None
    objects: bool = False


def is_too_small(num_units: int) -> bool:
    """Return whether a training set has too few records or people for a trial."""
    return num_units < FEWEST_UNITS


def cannot_tell(reason: str) -> TrialResult:
    """Return a result without a figure."""
    return TrialResult(f"The local trial cannot tell whether this plan learns, because {reason}.")


TOO_FEW = cannot_tell("there are too few records or patients")


def describe_progress(progress: int) -> str:
    """Describe a trial's report, which is a percentage that starts again at 100 for the training without noise."""
    return f"local trial{' without noise' * (progress >= 100)}, {progress % 100}%"
