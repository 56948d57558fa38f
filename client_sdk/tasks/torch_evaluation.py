"""Per-example metrics of a torch module, each independent of every other example."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping

import torch
from torch import nn

from ...core.logs import log_event
from ..dpsgd.losses import NEEDS_BATCH
from ..dpsgd.model_state import ModelState
from ..training.trainer import Examples, module_mode

log = logging.getLogger(__name__)


def evaluate_separately(
    module: nn.Module, state: ModelState, examples: Examples, evaluate: Callable[[Examples], Mapping[str, float]]
) -> Iterator[Mapping[str, float]]:
    """Call ``evaluate`` on one example at a time, restoring ``state`` after each.

    An example that raises yields no metrics, since a failed evaluation would reveal it. The first error is logged.
    """

    def evaluate_copies(index: int, copies: int) -> Mapping[str, float]:
        try:
            with module_mode(module, training=False), torch.no_grad():
                return evaluate(torch.utils.data.Subset(examples, [index] * copies))  # type: ignore[arg-type]
        finally:
            state.restore()

    failed = False
    for index in range(len(examples)):
        try:
            try:
                metrics = evaluate_copies(index, 1)
            except (ValueError, IndexError, RuntimeError, TypeError) as error:
                if NEEDS_BATCH in str(error):  # BatchNorm would normalize two copies to zero
                    raise
                # A bare squeeze() drops a batch dimension of 1. Two copies still depend on this example alone.
                metrics = evaluate_copies(index, 2)
        except Exception as error:  # noqa: BLE001  (a task's own code may raise anything)
            if not failed:
                log_event(log, "example_not_evaluated", logging.WARNING, error)
            failed, metrics = True, {}
        yield metrics
    state.verify()
