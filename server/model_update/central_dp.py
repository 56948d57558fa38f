"""The noise, clip norm and privacy record of one round under central DP.

Shape suffix: N updates.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

import numpy as np
import numpy.typing as npt

from ...plan import Plan, SitePrivacy
from ...privacy.accounting.run_account import attach_budget, compose_round, read_account
from ...privacy.mechanisms.central_dp import (
    build_round_events,
    deviation_of_mean,
    expected_sites,
    noise_in_round,
    noise_needed_after,
    rounds_within_budget,
)
from ...privacy.mechanisms.clipped_mean import MeanNoise, next_clip_norm
from ..storage.records import NoisedRelease


@dataclass(frozen=True, slots=True)
class CentralDpRound:
    """The central DP parameters of a round. They are stored, so a restart reproduces the same noise.

    Attributes:
        clip_norm: The L2 bound on this round's updates.
        secrets: The noise keys of this round and of the earlier rounds that its noise depends on, by round.
        accounts: The privacy accounts of the earlier rounds, as JSON.
        offset: Rounds before the current tree, under tree aggregation. ``plan.rounds`` does not count them.
    """

    plan: Plan
    privacy: SitePrivacy
    round: int
    clip_norm: float
    secrets: Mapping[int, bytes] = field(repr=False)
    accounts: tuple[str, ...]
    offset: int = 0

    def noise(self, longest: float, num_coordinates: int) -> MeanNoise:
        """Return the noise for a mean of updates whose norms are at most ``longest``."""
        signs = noise_in_round(self.privacy, self.round - self.offset)  # several under tree aggregation (DP-FTRL)
        components = tuple((self.secrets[self.offset + number], sign) for number, sign in signs.items())
        return MeanNoise(deviation_of_mean(self.plan, longest, num_coordinates), components)

    def choose_next_clip_norm(self, norms_N: npt.NDArray[np.float64] | None) -> float:
        """Return the next round's clip norm. Adaptive clipping needs the updates' norms before clipping."""
        if norms_N is None:
            return self.clip_norm
        expected = expected_sites(self.plan)
        return next_clip_norm(self.privacy, norms_N, self.clip_norm, expected, self.secrets[self.round])

    def release(self, clip_norm: float) -> NoisedRelease:
        """Compute the round's privacy record, which may take seconds. ``clip_norm`` is for the next round."""
        before, privacy = map(read_account, self.accounts), self.privacy
        account = compose_round(before, build_round_events(self.plan, self.round - self.offset), privacy.delta)
        left = self.offset + rounds_within_budget(self.plan) - len(self.accounts) - 1
        if privacy.target_epsilon is not None:
            account = attach_budget(account, privacy.target_epsilon, left)
        needed = frozenset(self.offset + number for number in noise_needed_after(privacy, self.round - self.offset))
        return NoisedRelease(account.to_json(), clip_norm, needed, last=left == 0, key=self.secrets[self.round])
