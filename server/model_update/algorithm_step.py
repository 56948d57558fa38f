"""Run an algorithm's server half between the aggregation rule and the server optimizer.

The durable loop, secure aggregation and the in-process simulator all call it through ``combine.step_model``.
Shape suffixes: D trainable values, E extras.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from ...aggregators.registry import aggregator_for
from ...algorithms.extras import split_extras, validate_extras
from ...algorithms.interface import Algorithm, ServerRound, Vector
from ...algorithms.registry import algorithm_for
from ...errors import FoedusError, RoundFailed
from ...layout import Role, first_not_finite
from ...modelfile import ModelFile
from ...plan import Plan
from ..storage.records import Notice
from .algorithm_state import AlgorithmState, write_algorithm_state
from .combine import AlgorithmResult, ServerHalf


@dataclass(frozen=True, slots=True)
class AlgorithmStep:
    """The server half of a run's algorithm in one round.

    Attributes:
        before: The state file of the previous round, or None.
        out: The path for the next state.
    """

    algorithm: Algorithm
    plan: Plan
    number: int
    model: ModelFile
    before: Path | None
    out: Path

    @staticmethod
    def of(plan: Plan, number: int, model: ModelFile, before: Path | None, out: Path) -> AlgorithmStep | None:
        """Return the step, or None if the plan's algorithm has no server half."""
        algorithm = algorithm_for(plan.algorithm)
        if algorithm is None or not algorithm.has_server_half():
            return None
        return AlgorithmStep(algorithm, plan, number, model, before, out)

    @property
    def max_weight(self) -> int:
        """The cap on a site's weight, which is 1 if sites are weighted equally."""
        by_examples = aggregator_for(self.plan.aggregator).weighting == "examples" and self.plan.protection != "groups"
        return self.plan.aggregator.max_examples if by_examples else 1

    def for_updates(self, num_examples: Mapping[str, int]) -> ServerHalf:
        """Return the callback for a plain round, given the example count of each aggregated site."""
        weights = {site: min(count, self.max_weight) for site, count in num_examples.items() if count}
        return self.for_sum(weights, sum(weights.values()), clipped=False)

    def for_sum(self, sites: Collection[str], total_weight: int, *, clipped: bool) -> ServerHalf:
        """Return the callback for a sum over ``sites``."""

        def run(update_D: Vector, extras_E: Vector) -> AlgorithmResult:
            notices: list[Notice] = []
            name = self.algorithm.name
            round = ServerRound(
                number=self.number,
                received_D=self.model.mapped(Role.TRAINABLE),
                update_D=update_D,
                extras=split_extras(self.algorithm.uploads(self.model.layout), extras_E),
                sites=tuple(sorted(sites)),
                total_weight=total_weight,
                max_weight=self.max_weight,
                clipped=clipped,
                training=self.plan.training,
                notify=lambda text: notices.append(Notice("algorithm_warning", f"algorithm {name!r}: {text}")),
            )
            return self._run(round, notices)

        return run

    def _run(self, round: ServerRound, notices: list[Notice]) -> AlgorithmResult:
        algorithm, what = self.algorithm, f"the server half of algorithm {self.algorithm.name!r}"
        before = AlgorithmState.open(self.before).read() if self.before else {}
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
        sent = validate_extras(algorithm.name, algorithm.downloads(self.model.layout), sent)
        written = write_algorithm_state(self.out, state, sent) if state or sent else None
        return AlgorithmResult(update_D, written, tuple(notices))
