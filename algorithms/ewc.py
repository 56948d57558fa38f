"""Online elastic weight consolidation (EWC).

Kirkpatrick et al. 2017, "Overcoming catastrophic forgetting in neural networks", arXiv 1612.00796, eq. 3, with the
single anchor of Schwarz et al. 2018, "Progress & Compress", arXiv 1805.06370. Site k minimises

    F_k(w) + λ/2 · Σ_i Ω_ki · (w_i − w*_i)²,

where w* is the first global model that it receives in the current task. When a task ends, Ω_k ← γ·Ω_k + I_k. I_k is
the diagonal of the empirical Fisher information: the mean of the squared per-example gradients. The site estimates it
in every round, because the old records may be gone once it learns that the task has ended. Nothing extra is sent.
The site stores w*, Ω_k and I_k, which is three times the size of the trainable weights.

Shape suffixes: D trainable values.
"""

from __future__ import annotations

import itertools
import logging
from typing import Annotated

import numpy as np
from pydantic import Field, PositiveInt

from ..core.logs import log_event
from ..errors import ConfigError, InvalidUpdate
from ..models.site_state import Tensors
from ..plan import Positive
from .interface import Algorithm, Contribution, Correction, Feature, SiteRound
from .interface.training_set import GONE, TrainingSet, draw_indices, hash_example, locate_examples

log = logging.getLogger(__name__)

NUM_PROBES = 64  # examples by which a site recognises its current task


class Ewc(Algorithm):
    """Elastic weight consolidation, which holds back the weights that mattered for a site's earlier data.

    Attributes:
        strength: Strength λ of the penalty. Higher values forget less and learn new data more slowly. The pull on a
            weight is capped at 1 / ``learning_rate``, so no value makes SGD diverge.
        rounds_per_task: The number of rounds of every task, or of each in turn, the last of which repeats. By default,
            a site starts a new task when more than half of the examples with which it began the last one are gone.
        decay: Factor γ by which the penalty of all earlier tasks shrinks when another task ends.
        fisher_examples: Examples per round from which a site estimates the Fisher information, one backward pass each.
    """

    name = "ewc"
    conflicts = {Feature.DP_SGD: "the Fisher information is computed from exact gradients, and shapes later updates"}
    keeps_state = True

    strength: Positive = 100.0
    rounds_per_task: PositiveInt | Annotated[tuple[PositiveInt, ...], Field(min_length=1)] | None = None
    decay: Annotated[float, Field(ge=0, le=1)] = 1.0
    fisher_examples: Annotated[int, Field(ge=1, le=100_000)] = 256

    def train(self, site: SiteRound) -> Contribution:
        examples, rng = site.open_training_set(), np.random.default_rng([site.seed, 1])
        if not len(examples):
            return Contribution(site.train(site.received))
        penalty, current = site.state.get("ewc-penalty", exact=False), site.state.get("ewc-task", exact=False)
        if current and self._has_ended(current, site.round, examples):
            importance_D = self.decay * penalty.get("importance", np.float32(0)) + current["fisher"]
            penalty, current = {"importance": importance_D, "anchor": site.received.trainable_D}, {}
            site.state.put("ewc-penalty", penalty)
            log_event(log, "new_task_started", site=site.site, round=site.round)
        current = current or self._describe_task(site.round, examples, rng)
        trained = site.train(site.received, self._build_correction(site, penalty))
        indices = draw_indices(rng, len(examples), min(self.fisher_examples, len(examples)))
        fisher_D = examples.sum_squared_gradients(trained, indices) / np.float32(len(indices))
        if not np.isfinite(fisher_D).all():
            raise InvalidUpdate("the Fisher information is not finite", hint="lower the learning rate")
        site.state.put("ewc-task", current | {"fisher": fisher_D})
        return Contribution(trained)

    def _build_correction(self, site: SiteRound, penalty: Tensors) -> Correction:
        if not penalty:  # a task that cannot apply corrections must fail now, not when its data changes
            return Correction()
        # Gradient descent overshoots the anchor if learning rate · λ · Ω exceeds 1, and diverges above 2.
        strength_D = np.minimum(self.strength * penalty["importance"], 1 / site.training.learning_rate)
        return Correction(strength=strength_D, anchor_D=penalty["anchor"])

    def _describe_task(self, round: int, examples: TrainingSet, rng: np.random.Generator) -> Tensors:
        """Return what ``_has_ended`` needs to know about a task that begins now."""
        if self.rounds_per_task is not None:
            return {"round": np.array(round)}
        indices = draw_indices(rng, len(examples), min(NUM_PROBES, len(examples)))
        first, again = ([hash_example(examples.encode(index)) for index in indices.tolist()] for _ in range(2))
        if first != again:
            raise ConfigError(
                "algorithm 'ewc' cannot tell when the data changes, because an example differs each time it is read",
                hint="set algorithm.rounds_per_task, or draw augmentations from the global random generators",
            )
        return {"indices": indices, "digests": np.array(first, np.int64)}

    def _has_ended(self, current: Tensors, round: int, examples: TrainingSet) -> bool:
        """Return whether the task is over. Otherwise, bring the indices of its probes up to date."""
        if self.rounds_per_task is None:
            current["indices"] = locate_examples(examples, current["indices"], current["digests"])
            return bool(np.mean(current["indices"] == GONE) > 0.5)
        lengths = (self.rounds_per_task,) if isinstance(self.rounds_per_task, int) else self.rounds_per_task
        ends = itertools.accumulate(itertools.chain(lengths, itertools.repeat(lengths[-1])))
        return next(end for end in ends if end >= current["round"]) < round
