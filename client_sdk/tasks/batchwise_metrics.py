"""``BatchwiseMetrics``, the base class of metrics whose batches can be measured separately."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Generic, TypeVar

Part = TypeVar("Part")
Result = TypeVar("Result", bound=Mapping[str, float])


class BatchwiseMetrics(ABC, Generic[Part, Result]):
    """The ``metrics`` of a ``TorchTask``, in two steps, so that a cluster's replicas can divide the batches."""

    def __call__(self, model: Any, batches: Iterable[Any]) -> Result:
        """Evaluate a PyTorch model, as the ``metrics`` of a ``TorchTask``."""
        return self.combine([self.measure_batch(model, batch) for batch in batches], model, batches)

    def list_means(self) -> Sequence[str] | None:
        """Return the names of all metrics that are means over examples, or None to have them tested."""
        return None

    @abstractmethod
    def measure_batch(self, model: Any, batch: Any) -> Part:
        """Run the model on a batch, and return a small, picklable summary on the CPU."""

    @abstractmethod
    def combine(self, parts: Sequence[Part], model: Any, batches: Iterable[Any], /) -> Result:
        """Return the metrics of ``batches`` from their summaries, which come in any order."""
