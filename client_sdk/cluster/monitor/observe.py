"""What a training loop tells of itself step by step, and what it may be told in return; needs no torch."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from typing import Protocol


@dataclass(frozen=True, slots=True, kw_only=True)
class StepReport:
    """One optimizer step, as this rank saw it.

    Attributes:
        step: how many steps are done, this one included.
        num_examples: in the whole step, over all ranks.
        loss: mean over the step's examples, the same number on every rank.
        gradient_norm: of the whole model before clipping, where it was computed.
        learning_rate: with which the step was taken.
        seconds: from the end of the step before to the end of this one.
        data_seconds: of these, how long this rank waited for its examples.
    """

    step: int
    num_examples: int
    loss: float
    gradient_norm: float | None
    learning_rate: float
    seconds: float
    data_seconds: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Advice:
    """How the ranks had better divide a step; which examples a step has, and its result up to rounding, stay the same.

    Attributes:
        speeds: of each replica, relative to the fastest: its share of the step's micro-batches.
        once_per_step: exchange gradients once a step instead of after every micro-batch, at the cost of memory.
        reason: a sentence for the log.
    """

    speeds: tuple[float, ...]
    once_per_step: bool
    reason: str


class Observer(Protocol):
    """Watches a training loop. Every rank has one, and calls both methods in every step.

    ::

        with observer.watching(step):
            ...  # data, forward, backward, exchange, optimizer
        advice = observer.stepped(StepReport(...))
    """

    def observe_step(self, step: int) -> AbstractContextManager[None]:
        """Around all work of one step, counted from 1; some steps are measured more closely."""
        ...

    def on_step_end(self, report: StepReport) -> Advice | None:
        """Take note of a step that is done; in some steps all ranks compare what they measured.

        All ranks return the same: None, or how to divide the work from the next step on.
        """
        ...


class NullObserver:
    """Takes note of nothing."""

    @contextmanager
    def observe_step(self, _step: int) -> Iterator[None]:
        """Do nothing around a step."""
        yield

    def on_step_end(self, _report: StepReport) -> Advice | None:
        """Advise nothing."""
        return None
