"""Try the batched path on synthetic examples, so that no record's values have a say."""

from __future__ import annotations

from typing import Any

from ....errors import ConfigError
from ...training.loading import Batches
from ..loss.losses import Losses
from ..runner import Runner
from .probe import Probe
from .synthetic import FILLS, imitate, stack_singles

_NUM_EXAMPLES = 4


def find_batchable(runner: Runner, losses: Losses, data: Batches, template: Any) -> tuple[Any, str]:
    """Return a synthetic batch of one if examples like ``template`` can share a batch, and else None and the reason."""
    for fill in FILLS:
        singles = [imitate(template, fill, seed) for seed in range(_NUM_EXAMPLES)]
        probe = Probe(runner, Batches(singles, len(singles), stack_singles, data.device), losses, None)
        if not probe.is_usable:
            continue
        try:
            obstacle = probe.find_batching_obstacle()
        except ConfigError as error:
            obstacle = str(error)
        return (None, obstacle or "it fails on another rank") if runner.any(bool(obstacle)) else (probe.example, "")
    return None, "no synthetic example suits the task"
