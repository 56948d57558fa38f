"""Run an algorithm's server half between the aggregation rule and the server optimizer.

Shape suffixes: D trainable values, E extras.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from ...aggregators.registry import aggregator_for
from ...algorithms.compression.stream import read_file
from ...algorithms.extras import list_uploads, split_extras, validate_extras
from ...algorithms.interface import Algorithm, ServerRound, Vector
from ...algorithms.registry import algorithm_for
from ...errors import FoedusError, RoundFailed
from ...models.layout import Role, first_not_finite
from ...plan import Plan
from ...planning.byzantine import count_byzantine
from ..storage.blobs import hashed_file
from ..storage.records import Notice
from .aggregate import Aggregate, StepContext
from .algorithm_state import AlgorithmState, write_algorithm_state
from .combine import AlgorithmResult, ServerHalf

ALGORITHM_ALARM = "algorithm_alarm"  # the code of the warning that ``ServerRound.pause`` records


def build_server_half(plan: Plan, context: StepContext, aggregate: Aggregate) -> ServerHalf | None:
    """Return the server half of the plan's algorithm for one round, or None if it has none."""
    algorithm = algorithm_for(plan.algorithm)
    if algorithm is None or not algorithm.has_server_half():
        return None
    if context.model.layout.needs_scale and not plan.is_tuned:  # the sites have only measured their columns
        return None
    step = AlgorithmStep(algorithm, plan, context, aggregate)
    return step.run if aggregate.combination.used else step.skip


@dataclass(frozen=True, slots=True)
class AlgorithmStep:
    """The server half of a run's algorithm in one round."""

    algorithm: Algorithm
    plan: Plan
    context: StepContext
    aggregate: Aggregate

    @property
    def max_weight(self) -> int:
        """The cap on a site's weight, which is 1 if sites are weighted equally."""
        by_examples = aggregator_for(self.plan.aggregator).weighting == "examples" and not self.aggregate.equal_weights
        return self.plan.aggregator.max_examples if by_examples else 1

    def run(self, update_D: Vector, extras_E: Vector) -> AlgorithmResult:
        """Call the algorithm with the combined update and extras, and write its next state."""
        notices: list[Notice] = []
        name, model = self.algorithm.name, self.context.model
        round = ServerRound(
            number=self.context.number,
            received_D=model.mapped(Role.TRAINABLE),
            update_D=update_D,
            extras=split_extras(list_uploads(self.plan.algorithm, model.layout, self.context.number), extras_E),
            sites=tuple(sorted(self.aggregate.sites)),
            total_weight=self.aggregate.total_weight,
            max_weight=self.max_weight,
            clipped=self.aggregate.clipped,
            training=self.plan.training,
            notify=lambda text: notices.append(Notice("algorithm_warning", f"algorithm {name!r}: {text}")),
            admits=self.plan.cohort.admits,
            inform=lambda text: notices.append(Notice("algorithm_statement", text, "info")),
            layout=self.context.whole_layout or model.layout,
            sites_choose_steps=self.plan.sites_choose_steps,
            server_learning_rate=self.plan.server_optimizer.learning_rate,
            num_updates=len(self.aggregate.scores),
            is_robust=count_byzantine(self.plan) != 0,
            pause=lambda text: notices.append(Notice(ALGORITHM_ALARM, text)),
            is_buffered=self.plan.buffer is not None,
            trend=self.context.trend,
        )
        return self._run(round, notices)

    def skip(self, update_D: Vector, _extras_E: Vector) -> AlgorithmResult:
        """Carry the state over a round in which the rule selected no update."""
        if (before := self.context.aggregator_state) is None:
            return AlgorithmResult(update_D, None, ())
        with hashed_file(self.context.scratch("algorithm")) as file:
            for chunk in read_file(before):
                file.write(chunk)
        return AlgorithmResult(update_D, file.written, ())

    def _run(self, round: ServerRound, notices: list[Notice]) -> AlgorithmResult:
        algorithm, what = self.algorithm, f"the server half of algorithm {self.algorithm.name!r}"
        context = self.context
        before = AlgorithmState.open(context.aggregator_state).read() if context.aggregator_state else {}
        try:
            with np.errstate(over="ignore", invalid="ignore"):
                update_D, state = algorithm.update(before, round)
                sent = algorithm.broadcast(state)
                update_D = np.asarray(update_D, np.float32)
        except FoedusError:
            raise
        except Exception as error:  # it may be a third party's code
            raise RoundFailed(f"{what} raised {type(error).__name__}: {error}; the model is unchanged") from error
        if update_D.shape != round.update_D.shape:
            raise RoundFailed(f"{what} returned an update of shape {update_D.shape}, expected {round.update_D.shape}")
        for name, values in {**state, **sent, "update": update_D}.items():
            if first_not_finite(np.asarray(values)) is not None:
                raise RoundFailed(
                    f"{what} computed a value that is not finite in {name!r}; the model is unchanged",
                    hint="lower the learning rate of the sites",
                )
        sent = validate_extras(algorithm.name, algorithm.downloads(context.model.layout), sent)
        written = write_algorithm_state(context.scratch("algorithm"), state, sent) if state or sent else None
        if self._needs_new_digest(round, update_D):
            update_D = _build_negligible_update(round.received_D)
        return AlgorithmResult(update_D, written, tuple(notices))

    def _needs_new_digest(self, round: ServerRound, update_D: Vector) -> bool:
        """Return whether a securely aggregated round only measured, and would leave the model as it is.

        Strict sites train from a model once, so that two aggregates cannot be subtracted. They would refuse the next
        round, although an aggregate of zero and differentially private extras leave nothing to subtract.
        """
        uploads = self.algorithm.uploads(self.context.model.layout)
        measures = bool(uploads) and all(extra.noised for extra in uploads)
        return self.plan.mode.hides_updates and measures and not round.update_D.any() and not update_D.any()


def _build_negligible_update(received_D: Vector) -> Vector:
    """Change the smallest weight by at least 128 float32 spacings, which survives a small server learning rate."""
    update_D, index = np.zeros(received_D.size, np.float32), np.abs(received_D).argmin()
    update_D[index] = max(abs(received_D[index]) * 2**-16, 1e-12)
    return update_D
