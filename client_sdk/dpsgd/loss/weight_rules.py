"""Which class weights DP-SGD and private evaluation may use, and how. See docs/design/dp-sgd.md."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from ....core.parameters import current_parameters

PARAMETER = "class_weights"  # in the plan's training.parameters


@dataclass(frozen=True, slots=True)
class WeightRules:
    """The declarations that apply to a task's class weights.

    Attributes:
        is_public: The task declares that its weights depend on no record.
        clips_by_class: Whether examples are clipped to shares, or None until ``settle_clipping`` has decided.
        factor: Multiplies every weighted loss, in a trial.
        seen: Collects the weights of every call, in a trial. None stands for a call without public weights.
        trials: The outcome of the latest trial, by the plan's parameters.
    """

    is_public: bool = True
    clips_by_class: bool | None = True
    factor: float | None = None
    seen: list[Tensor | None] | None = None
    trials: dict[str, Any] = field(default_factory=dict)

    def select(self, weight: Tensor) -> Tensor | None:
        """Return the public weights to use in place of a loss's own, or None if there are none.

        The plan's weights replace the loss's. A comparison would let the server test guesses of a count.
        """
        if self.is_public:
            return weight
        values = read_plan_weights()
        if len(values) != weight.numel():
            return None
        return torch.tensor(values, dtype=torch.result_type(weight, 1.0), device=weight.device).view(weight.shape)

    @contextmanager
    def use(self) -> Iterator[None]:
        """Apply the rules to a forward pass."""
        token = _rules.set(self)
        try:
            yield
        finally:
            _rules.reset(token)


_rules: ContextVar[WeightRules | None] = ContextVar("foedus_weight_rules", default=None)


def get_weight_rules() -> WeightRules:
    """Return the rules of the running forward pass."""
    return _rules.get() or WeightRules()


def read_plan_weights() -> list[float]:
    """Return the plan's class weights, or an empty list unless it gives them as numbers."""
    values = current_parameters().get(PARAMETER, [])
    if not isinstance(values, list):
        values = [values]
    return values if all(type(value) in (int, float) for value in values) else []
