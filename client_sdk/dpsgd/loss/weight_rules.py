"""Which class weights DP-SGD may use, and how. See docs/design/dp-sgd.md."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from ...storage.source.callers import read_sources
from .written_weights import WrittenWeights, read_written_weights


@dataclass(frozen=True, slots=True)
class WeightRules:
    """The declarations and checks that apply to a task's class weights.

    Attributes:
        files: The task's source files.
        is_public: The task declares that its weights depend on no record.
        clips_by_class: Whether examples are clipped to shares, or None until ``settle_clipping`` has decided.
        factor: Multiplies every weighted loss, in a trial.
        seen: Collects the weights of every call, in a trial.
        model: The model of the running pass.
        trials: The outcome of the latest trial, by the plan's parameters.
    """

    files: tuple[str, ...] = ()
    is_public: bool = True
    clips_by_class: bool | None = True
    factor: float | None = None
    seen: list[Tensor] | None = None
    model: Any = None
    trials: dict[str, Any] = field(default_factory=dict)
    _written: dict[tuple[str, ...], WrittenWeights] = field(default_factory=dict)

    @property
    def written(self) -> WrittenWeights:
        """The weights in the task's source."""
        if self.files not in self._written:
            self._written[self.files] = read_written_weights(tuple(read_sources(self.files)))
        return self._written[self.files]

    def allows(self, weight: Tensor) -> bool:
        """Return whether a loss may use these weights. A source that counts some may still have others."""
        if self.is_public or not self.written.counts:
            return True
        return self.is_written(weight) or self._is_received(weight)

    def is_written(self, weight: Tensor) -> bool:
        """Return whether the weights equal some in the task's source, up to rounding."""
        values = np.unique(weight.flatten().tolist())
        tolerance = max(1e-6, torch.finfo(torch.result_type(weight, 1.0)).eps)
        candidates = (one for one in self.written.values if len(one) == len(values))
        return any(np.allclose(values, one, rtol=tolerance, atol=0) for one in candidates)

    def _is_received(self, weight: Tensor) -> bool:
        """Return whether the tensor is a buffer that the global model overwrites."""
        return isinstance(self.model, nn.Module) and any(
            buffer is weight and name not in module._non_persistent_buffers_set
            for module in self.model.modules()
            for name, buffer in module._buffers.items()
        )

    @contextmanager
    def use(self, model: Any) -> Iterator[None]:
        """Apply the rules to a forward pass of the model."""
        token = _rules.set(replace(self, model=model))
        try:
            yield
        finally:
            _rules.reset(token)


_rules: ContextVar[WeightRules | None] = ContextVar("foedus_weight_rules", default=None)


def get_weight_rules() -> WeightRules:
    """Return the rules of the running forward pass."""
    return _rules.get() or WeightRules()
