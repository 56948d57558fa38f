"""The server's step of DP-SGD with shared noise: from the masked sum of clipped gradients to a model update.

Shape suffixes: D trainable values, E extras.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from pathlib import Path

import numpy as np
import numpy.typing as npt

from ....algorithms.private_training.selection import select_private_training
from ....algorithms.tuning.algorithm import read_tuning
from ....algorithms.tuning.direction import choose_rate, precondition
from ....algorithms.tuning.run_structure import bind_structure
from ....core.files import atomic_write
from ....models.layout import Role
from ....models.structure import find_structure
from ....plan import ExamplePrivacy
from ....planning.learning_rate import learning_rate
from ....privacy.secagg.parameters.shared_noise import GradientMean, decode_gradient_mean
from ....privacy.secagg.server.state_machine import MaskingServer
from ....privacy.secagg.server.unmasking import recover_masks, unmask_sum
from ...model_update.algorithm_state import AlgorithmState
from ...rounds.closed_round import ClosedRound
from .unmasking import UnmaskedMean, read_vector


def unmask_gradient_step(state: MaskingServer, round: ClosedRound, row: Callable[[bytes], Path]) -> UnmaskedMean:
    """Unmask the noisy mean gradient, and return one step of SGD along it. Buffers keep their values.

    Args:
        row: Maps a site id to the path of its masked vector.

    Raises:
        SecureSumFailed: Shares are missing or invalid.
        InvalidUpdate: The sum of the weights is invalid.
    """
    plan, model, session, masks = round.run.plan, round.context.model, state.descriptor, recover_masks(state)
    assert plan.example_privacy is not None  # noqa: S101  (no other plan has such a session)
    total = unmask_sum(session, masks, ((site, read_vector(session, row(site))) for site in masks.survivors))
    mean = decode_gradient_mean(total.sum_D, len(total.survivors), model.layout.num_trainable)
    update_D = _compute_update(round, plan.example_privacy, mean)
    method = select_private_training(plan, round.run.announced_rounds)
    extras_E = _list_extras(mean, len(total.survivors), method.num_training_rounds)
    with atomic_write(path := round.temporary.add("sum"), durable=False) as file:
        for values in (update_D, extras_E, model.vector(Role.BUFFER)[: model.layout.num_sent_buffers]):
            file.write(values.astype("<f4").data)
        file.write(model.vector(Role.COUNTER).astype("<i8").data)
    return UnmaskedMean(path, mean.num_examples)


def _compute_update(round: ClosedRound, privacy: ExamplePrivacy, mean: GradientMean) -> npt.NDArray[np.float64]:
    context = round.context
    method = select_private_training(round.run.plan, round.run.announced_rounds)
    num_steps = method.num_training_rounds
    training, gradient_D = method.training, privacy.clip_norm * mean.mean_D
    if method.measuring_rounds:
        if context.aggregator_state is None:  # the first round only measures
            return np.zeros_like(gradient_D)
        layout = bind_structure(context.model.layout, round.run.plan.algorithm)
        tuning = read_tuning(find_structure(layout), AlgorithmState.open(context.aggregator_state).read_broadcast())
        training = training.model_copy(update={"learning_rate": choose_rate(tuning, training, privacy)})
        gradient_D = precondition(layout, tuning, mean.mean_D) / training.learning_rate
    if training.weight_decay:
        gradient_D += training.weight_decay * context.model.vector(Role.TRAINABLE)
    step = min(method.count_training_rounds(context.number), num_steps) - 1
    return -learning_rate(training, step, num_steps) * gradient_D


def _list_extras(mean: GradientMean, num_sites: int, num_steps: int) -> npt.NDArray[np.float64]:
    """Return the algorithm's extras. It expects the noise of one site and averages it over the sites."""
    if mean.statistics is None:
        return np.zeros(0)
    noise = np.array([mean.statistics.deviation, mean.deviation * math.sqrt(num_steps)]) * math.sqrt(num_sites)
    return np.concatenate([mean.statistics.mean_D, noise])
