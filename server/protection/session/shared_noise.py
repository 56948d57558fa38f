"""The server's step of DP-SGD with shared noise: from the masked sum of clipped gradients to a model update.

Shape suffix: D trainable values.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import numpy as np

from ....aggregators.decision import WeightedSum
from ....models.layout import Role
from ....plan import Plan
from ....planning.learning_rate import learning_rate
from ....privacy.secagg.parameters.shared_noise import GradientMean, decode_gradient_mean
from ....privacy.secagg.server.state_machine import MaskingServer
from ....privacy.secagg.server.unmasking import recover_masks, unmask_sum
from ...rounds.closed_round import ClosedRound
from ...storage.records import UpdateScore
from .state import get_uploaders
from .unmasking import UnmaskedAggregate, read_vector, write_mean


def compute_step_size(plan: Plan, round: int, rounds: int, _mean: GradientMean) -> float:
    """Return the learning rate of a round, in a run that was planned with ``rounds``."""
    return learning_rate(plan.training, min(round, rounds) - 1, rounds)


def unmask_gradient_step(state: MaskingServer, round: ClosedRound, row: Callable[[bytes], Path]) -> UnmaskedAggregate:
    """Unmask the noisy mean gradient, and return one step of SGD along it. Buffers keep their values.

    Args:
        row: Maps a site id to the path of its masked vector.

    Raises:
        SecureSumFailed: Shares are missing or invalid.
        InvalidUpdate: The sum of the weights is invalid.
    """
    plan, number, model, session = round.run.plan, round.record.number, round.context.model, state.descriptor
    assert plan.example_privacy is not None  # noqa: S101  (no other plan has such a session)
    masks = recover_masks(state)
    total = unmask_sum(session, masks, ((site, read_vector(session, row(site))) for site in masks.survivors))
    mean = decode_gradient_mean(total.sum_D, len(total.survivors))
    update_D = mean.mean_D * plan.example_privacy.clip_norm
    if plan.training.weight_decay:
        update_D += plan.training.weight_decay * model.vector(Role.TRAINABLE)
    update_D *= -compute_step_size(plan, number, round.run.announced_rounds, mean)
    step = replace(total, sum_D=update_D, total_weight=1, scale=1.0)
    file, _ = write_mean(step, model.layout, round.temporary.add("sum"))
    scores = {site: UpdateScore(number, weight=None, score=None) for site in get_uploaders(state)}
    return UnmaskedAggregate(
        (file,), WeightedSum(np.ones(1)), scores, buffers=WeightedSum(np.zeros(1)), total_weight=mean.num_examples
    )
