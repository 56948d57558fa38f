"""The choice of a run's method of private training."""

from __future__ import annotations

from typing import Protocol

from ...plan import AlgorithmPlan, ExamplePrivacy, LocalTraining, Plan
from .automatic import AutomaticDpSgd
from .fixed import FixedDpSgd
from .interface import PrivateTraining
from .short_rounds import ShortRounds


class RunSettings(Protocol):
    """A plan, an assignment or a training job."""

    @property
    def privacy(self) -> object: ...
    @property
    def training(self) -> LocalTraining: ...
    @property
    def rounds(self) -> int: ...
    @property
    def algorithm(self) -> AlgorithmPlan | None: ...


def select_private_training(run: RunSettings | ExamplePrivacy | None, rounds: int | None = None) -> PrivateTraining:
    """Return the method of a plan, an assignment or a job.

    Args:
        run: The run's settings. Privacy settings alone stand for one round of one step.
        rounds: The number of rounds before any extension, which a plan records only if its settings are automatic.
    """
    if run is None or isinstance(run, ExamplePrivacy):
        return _select(run, LocalTraining(steps=1), rounds or 1, None)
    return _select(run.privacy, run.training, rounds or _count_rounds(run), run.algorithm)


def _select(privacy: object, training: LocalTraining, rounds: int, algorithm: AlgorithmPlan | None) -> PrivateTraining:
    if not isinstance(privacy, ExamplePrivacy):
        return PrivateTraining(None, training, rounds)
    if privacy.tunes("distance"):
        return ShortRounds(privacy, training, rounds, algorithm)
    if privacy.tune == "auto":
        return AutomaticDpSgd(privacy, training, rounds, algorithm)
    return FixedDpSgd(privacy, training, rounds)


def _count_rounds(run: RunSettings) -> int:
    if isinstance(run, Plan) and run.algorithm is not None and run.algorithm.name == AutomaticDpSgd.algorithm_name:
        submitted = run.algorithm.options.get("rounds")
        if isinstance(submitted, int):  # the options may not have been validated yet
            return submitted or run.rounds
    return run.rounds
