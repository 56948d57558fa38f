"""Experience replay from a buffer that stays at the site.

Chaudhry et al. 2019, "On Tiny Episodic Memories in Continual Learning", arXiv 1902.10486. The buffer is a reservoir
(Vitter 1985) over rounds: in a site's t-th counted round, each slot is refilled with probability 1/t from the current
training set. Every round is thus equally represented, without task boundaries. Only the stored examples that have left
the training set are replayed, and the site minimises

    (1 − ρ) · F_k(w) + ρ · F_replayed(w),    ρ = min(max_share, their share of the buffer).

With unchanged or growing data, this is FedAvg. Nothing extra is sent, and replayed examples do not add to the site's
weight. Examples are stored as the dataset returns them, with one fixed draw of any augmentation.
"""

from __future__ import annotations

import itertools
from typing import Annotated

import numpy as np
from pydantic import Field

from .interface import Algorithm, Contribution, Feature, SiteRound
from .interface.training_set import GONE, draw_indices, hash_example, locate_examples


class Replay(Algorithm):
    """Experience replay: each site keeps a sample of its past records, and trains on them along with the current ones.

    Attributes:
        buffer_size: Number of examples that a site stores.
        max_share: Largest share of replayed examples in local training. An epoch grows by these examples.
    """

    name = "replay"
    conflicts = {Feature.DP_SGD: "a replayed record is sampled more often than the privacy accounting assumes"}
    keeps_state = True
    stores_examples = True

    buffer_size: Annotated[int, Field(ge=1, le=100_000)] = 500
    max_share: Annotated[float, Field(gt=0, le=0.9)] = 0.5

    def train(self, site: SiteRound) -> Contribution:
        examples, rng = site.open_training_set(), np.random.default_rng([site.seed, 1])
        if not len(examples):
            return Contribution(site.train(site.received))
        slots, indices, num_rounds = [b""] * self.buffer_size, np.full(self.buffer_size, GONE), 0
        picks = np.zeros(0, np.int64)
        if stored := site.state.get("replay", exact=False):
            slots = [stored["examples"][start:end].tobytes() for start, end in itertools.pairwise(stored["offsets"])]
            digests = np.array([hash_example(slot) for slot in slots], np.int64)
            indices, num_rounds = locate_examples(examples, stored["indices"], digests), int(stored["num_rounds"])
            if len(gone := np.flatnonzero(indices == GONE)):
                share = min(self.max_share, len(gone) / len(slots))
                picks = gone[draw_indices(rng, len(gone), round(len(examples) * share / (1 - share)))]
        task = examples.extend(tuple(slots), picks)
        refilled = np.flatnonzero(rng.random(len(slots)) < 1 / (num_rounds + 1))
        indices[refilled] = draw_indices(rng, len(examples), len(refilled))
        for slot in refilled:
            slots[slot] = examples.encode(int(indices[slot]))
        buffer = {
            "examples": np.frombuffer(b"".join(slots), np.uint8),
            "offsets": np.cumsum([0, *map(len, slots)]),
            "indices": indices,
            "num_rounds": np.array(num_rounds + 1),
        }
        site.state.put("replay", buffer)
        return Contribution(site.train(site.received, task=task))
