"""The inputs and the result of an algorithm's site half."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt

from ...models.modelfile import Model
from ...models.site_state import SiteState
from ...plan import LocalTraining
from .correction import Correction
from .server_round import Tensors, Vector
from .training_set import TrainingSet


class SiteRound(Protocol):
    """One round at one site.

    Attributes:
        received: The global model. Do not modify it.
        broadcast: The vectors that the server half sent with it.
        state: The site's state as of its last counted update. What is put takes effect only if this update counts.
        round: Round number, starting at 1.
        site: The site's name.
        seed: The job's seed.
        training: The plan's local training settings.
        private: Whether the job uses DP-SGD.
        task: The site's task, for algorithms that need more of it than training.
        num_examples: Examples of the latest call of ``train`` without ``local``.
        num_steps: Optimizer steps of that call.
    """

    received: Model
    broadcast: Tensors
    state: SiteState
    round: int
    site: str
    seed: int
    training: LocalTraining
    private: bool
    task: Any
    num_examples: int
    num_steps: int

    @property
    def learning_rates(self) -> npt.NDArray[np.float64]:
        """The learning rate of each of those steps."""
        ...

    def open_training_set(self) -> TrainingSet:
        """Return the task's single training examples. Raise ConfigError if it offers none, or under DP-SGD."""
        ...

    def train(
        self,
        start: Model,
        correction: Correction | None = None,
        *,
        task: Any = None,
        training: LocalTraining | None = None,
        local: bool = False,
    ) -> Model:
        """Run the task's local training and return the trained model.

        The counts and metrics of the latest call without ``local`` are reported to the server.

        Args:
            start: The initial weights.
            correction: Added to every gradient, as is the plan's ``proximal_mu`` term unless ``local`` is set.
            task: A task to train instead of the site's own, such as a copy with further examples. Not under DP-SGD.
            training: Settings instead of the plan's. Not under DP-SGD.
            local: The result is not the basis of the update, so its counts and metrics are not reported.
        """
        ...


@dataclass(frozen=True, slots=True)
class Contribution:
    """A site's contribution to a round.

    Attributes:
        model: The site's update is this model minus the received one.
        extras: One vector for each entry of ``Algorithm.uploads``.
        update_D: The trainable part of the update, if it is not that difference.
    """

    model: Model
    extras: Tensors = field(default_factory=dict)
    update_D: Vector | None = None
