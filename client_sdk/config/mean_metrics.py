"""Classify a task's metrics as means over examples or as other statistics."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Literal, TypeAlias

from ...core.metric_direction import GLOBAL_PREFIX, declares_mean
from .data_rules import DataNotes

# A "doubtful" metric has differed from the mean, but only slightly or on values that the real data may not have.
Finding: TypeAlias = Literal["mean", "non-mean", "doubtful", "untested"]


@dataclass(frozen=True, slots=True)
class MetricFindings:
    """The result of a declaration or of a test on synthetic examples.

    Attributes:
        by_name: The finding for each metric, or for a whole vector.
        others: The finding for any other name.
        obstacle: Why no example can be evaluated alone, with the fix.
    """

    by_name: Mapping[str, Finding] = field(default_factory=dict)
    others: Finding = "untested"
    obstacle: str = ""

    @staticmethod
    def declare(means: Iterable[str]) -> MetricFindings:
        """Return the findings for a complete list of means."""
        return MetricFindings(dict.fromkeys(means, "mean"), "non-mean")

    def is_mean(self, metric: str) -> bool:
        """Return whether private evaluation may average a metric over single examples."""
        name = metric if metric in self.by_name else metric.removeprefix(GLOBAL_PREFIX)
        finding = self._find(name)
        if finding == "mean" or name == "loss" or declares_mean(name):
            return True
        return finding == "untested" and name == "accuracy"  # foedus defines this name as a mean

    def describe(self) -> DataNotes:
        """Name the metrics that private evaluation omits, and ask about those that the test has left open."""
        if self.obstacle:
            return DataNotes(facts=(f"Private evaluation is impossible: {self.obstacle}.",))
        facts = []
        questions = []
        omitted = [name for name in self.by_name if not self.is_mean(name)]
        if omitted:
            facts.append(f"Private evaluation averages over single examples, so it omits {', '.join(omitted)}.")
        unsettled = [name for name in self.by_name if self._is_open(name)]
        if unsettled:
            possible = [name for name in self.by_name if name in unsettled or name not in omitted]
            questions.append(
                f"Synthetic examples do not show whether these metrics are means over examples: "
                f"{', '.join(unsettled)}. Give the task this line, without those that are not: "
                f"mean_metrics={json.dumps(possible)}"
            )
        if self.others == "untested":
            questions.append(
                "The task's metrics cannot be tested on synthetic examples. For private evaluation, list those that "
                'are means over examples in the task, as in: mean_metrics=["accuracy"]'
            )
        return DataNotes(tuple(facts), tuple(questions))

    def _find(self, name: str) -> Finding:
        return self.by_name.get(name) or self.by_name.get(name.rpartition("[")[0], self.others)

    def _is_open(self, name: str) -> bool:
        return self._find(name) in ("doubtful", "untested") and not declares_mean(name)
