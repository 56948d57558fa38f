"""Bookkeeping for algorithms whose server state is a weighted mean of the sites' states, such as SCAFFOLD's c.

The papers assume N known sites with fixed weights. Here the *population* is the set of sites that have contributed,
and its weight W replaces N. It grows when a site joins late or gains examples, and a site that never answers is not in
it. The server learns what it needs from three averaged numbers, so this also works under secure aggregation.

The mean goes wrong for good if a site loses its state, has its update clipped or leaves: its old term would bias the
optimum. The server then *restarts* the population, and all states begin again from zero. The model is kept.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from ...errors import SiteStateLost
from .features import Feature
from .server_round import Extra, ServerRound, Tensors
from .site_round import SiteRound

KEY = "population"
UPLOAD = Extra(KEY, 3, "whether the site trained, the share of its examples that is new, and whether it had no state")
DOWNLOAD = Extra(KEY, 2, "the round of the last restart, and the cap on a site's weight")

_REASON = "the server's state must stay the exact mean of the sites' states"
CONFLICTS = dict.fromkeys(
    (
        Feature.ROBUST_RULE,
        Feature.OTHER_SECURE_AGGREGATION,
        Feature.UPDATE_CLIPPING,
        Feature.LATE_UPDATES,
        Feature.NO_ERROR_FEEDBACK,
    ),
    _REASON,
)

_SEEN = "seen/"  # prefix of the round in which each site last contributed


class Member:
    """A site's place in the population.

    Attributes:
        state: The algorithm's tensors at this site; empty at first, after a restart and after a loss.
    """

    def __init__(self, site: SiteRound, group: str) -> None:
        self._site, self._group = site, group
        self._restart, self._max_weight = map(float, site.broadcast.get(KEY, (0, np.inf)))
        try:
            stored = site.state.get(group)
        except SiteStateLost:
            stored = {}
        restart, num_examples = stored.pop(KEY, (None, 0))
        self._is_new = restart != self._restart
        self._old_weight = 0.0 if self._is_new else min(float(num_examples), self._max_weight)
        self._old_examples = 0 if self._is_new else num_examples
        self.state: Tensors = {} if self._is_new else stored

    @property
    def trained(self) -> bool:
        """Whether the site has trained on any example in this round."""
        return bool(self._site.num_examples and self._site.num_steps)

    @property
    def carried(self) -> float:
        """The site's previous weight over its current one. Scaling its state by this keeps its term in the sum."""
        return self._old_weight / self._weight

    def put(self, state: Tensors) -> Tensors:
        """Stage the next state, and return the extras for ``take_census``."""
        num_examples = self._site.num_examples if self.trained else self._old_examples
        self._site.state.put(self._group, {**state, KEY: np.array([self._restart, num_examples], np.float64)})
        joined = 1 - self.carried if self.trained else 0.0
        # Before the first broadcast the cap is unknown, so dividing by the weight could reveal the example count.
        is_new = self._is_new and KEY in self._site.broadcast
        return {KEY: np.array([self.trained, joined, is_new / self._weight])}

    @property
    def _weight(self) -> float:
        return min(max(1, self._site.num_examples), self._max_weight)


@dataclass(frozen=True, slots=True)
class Census:
    """The population after a round. With W and W⁺ its weight before and after, and W_S that of the round's sites:

    Attributes:
        share: W_S / W⁺, the papers' |S| / N.
        kept: W / W⁺.
        trained: The share of W_S that belongs to sites that trained.
        restarted: The algorithm must drop its own state.
        state: The part of the server's next state that describes the population. Broadcast its entry ``KEY``.
    """

    share: float
    kept: float
    trained: float
    restarted: bool
    state: Tensors


def take_census(state: Tensors, round: ServerRound, patience: float) -> Census:
    """Update the population, and restart it if the mean is no longer exact.

    Args:
        state: The server's state before the round.
        round: The round's aggregates.
        patience: A site has left once it has been absent for this many times the usual gap between its rounds.
    """
    trained, joined, new = map(float, round.extras[KEY])
    seen = {name.removeprefix(_SEEN): int(number) for name, number in state.items() if name.startswith(_SEEN)}
    before = float(state.get("weight", 0.0))
    after = before + joined * round.total_weight
    longest = patience * len({*seen, *round.sites}) / len(round.sites)
    left = sorted(site for site in seen.keys() - set(round.sites) if round.number - seen[site] > longest)
    removed = sorted(site for site in seen.keys() - set(round.sites) if not round.admits(site))
    reason = ""
    if seen and new * round.total_weight > len(set(round.sites) - seen.keys()) + 0.5:
        reason = "a site has lost its state, or the server was restored from a backup"
    elif KEY in state and state[KEY][1] != np.float32(round.max_weight):
        reason = "the sites' weights have changed"
    elif round.clipped:
        reason = "a site clipped its update under secure aggregation"
    elif removed:
        reason = f"{removed[0]} was removed from the run"
    elif left:
        reason = f"{left[0]} has not contributed since round {seen[left[0]]}"
    if reason:
        round.notify(f"the drift corrections start again from zero, because {reason}")
    if reason or after <= 0:
        return Census(0.0, 0.0, trained, True, {KEY: np.array([round.number, round.max_weight], np.float32)})
    seen |= dict.fromkeys(round.sites, round.number)
    restart = state[KEY][0] if KEY in state else 0
    tensors = {KEY: np.array([restart, round.max_weight], np.float32), "weight": np.array(after)}
    tensors |= {_SEEN + site: np.array(number, np.int64) for site, number in seen.items()}
    return Census(round.total_weight / after, before / after, trained, False, tensors)
