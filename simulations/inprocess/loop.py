"""The in-process round loop. An executor supplies training, aggregation and evaluation."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Protocol, TypeVar

from ...client_sdk.data.cache import read_data_once
from ...plan import Evaluation
from ..history import Round
from ..progress import show_round

Updates = TypeVar("Updates")

NO_EVALUATION = Evaluation(every=0)


class RoundExecutor(Protocol[Updates]):
    """The steps of a round, numbered from 1. The executor holds the model and all other state between rounds."""

    def train(self, number: int, /) -> Updates:
        """Train the round's cohort and return its updates."""

    def aggregate(self, number: int, updates: Updates, /) -> None:
        """Compute the next model from the updates."""

    def evaluate(self, number: int, /) -> Mapping[str, float]:
        """Return the current model's metrics on held-out data."""


def run_rounds(
    executor: RoundExecutor[Updates],
    num_rounds: int,
    evaluation: Evaluation = NO_EVALUATION,
    ends_after: Callable[[int], bool] = lambda _number: False,
) -> tuple[Round, ...]:
    """Run up to ``num_rounds`` rounds, and evaluate on schedule."""
    rounds = []
    for number in range(1, num_rounds + 1):
        show_round(number, num_rounds)
        with read_data_once(number):
            executor.aggregate(number, executor.train(number))
            metrics = executor.evaluate(number) if evaluation.due(number, num_rounds) else {}
        rounds.append(Round(number=number, metrics=metrics))
        if ends_after(number):
            break
    return tuple(rounds)
