"""Evaluate a site's personal model together with the global model."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from ....algorithms.personalised import find_personal
from ....core.metric_direction import GLOBAL_PREFIX
from ....metrics.predictions import CountedMetrics
from ....metrics.reported import flatten_metrics
from ....models.modelfile import Model
from ....models.site_state import SiteState
from ....plan import AlgorithmPlan
from ...task import Measurement

Metrics = Mapping[str, float]


@dataclass(frozen=True, slots=True)
class EvaluatedModels:
    """The models of one evaluation. The metrics of ``beside``, the global model of a personalised run, get a prefix."""

    main: Model
    beside: Model | None = None

    @staticmethod
    def select(model: Model, plan: AlgorithmPlan | None, state: SiteState | None) -> EvaluatedModels:
        """Return the models that a site evaluates when it receives ``model``."""
        if (algorithm := find_personal(plan)) is None:
            return EvaluatedModels(model)
        personal = algorithm.personalise(model, state or SiteState())
        return EvaluatedModels(personal, model if algorithm.evaluate_global else None)

    def evaluate(self, evaluate: Callable[[Model], Measurement]) -> Measurement:
        """Return the metrics of both models over the held-out set."""
        main = evaluate(self.main)
        if self.beside is None:
            return main
        beside = main if self.beside is self.main else evaluate(self.beside)
        first, second = (flatten_metrics(one.metrics, one.num_examples) for one in (main, beside))
        return replace(main, metrics=_join(first, second))

    def evaluate_units(self, evaluate: Callable[[Model], Iterable[Sequence[Metrics]]]) -> Iterator[Sequence[Metrics]]:
        """Yield the metrics of both models for each privacy unit's examples, so that a unit is in one entry only."""
        if self.beside is None:
            return iter(evaluate(self.main))
        first = list(evaluate(self.main))  # only one module is in memory at a time
        return (list(map(_join, *pair)) for pair in zip(first, evaluate(self.beside), strict=True))


def _join(main: Metrics, beside: Metrics) -> dict[str, float]:
    joined = {**main, **{GLOBAL_PREFIX + name: value for name, value in beside.items()}}
    if isinstance(main, CountedMetrics) and isinstance(beside, CountedMetrics):
        return CountedMetrics(joined, replace(main.layout, num_models=2), (*main.source, *beside.source))
    return joined
