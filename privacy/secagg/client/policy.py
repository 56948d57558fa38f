"""What a site demands of a session. It works everything out again; the server cannot relax it."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Literal

from ....errors import ConfigError, SecureSumFailed
from ..abort import AbortCode, abort
from ..parameters.descriptor import INTEGER_SUM, Mode, Noise, SessionDescriptor
from ..parameters.graph import num_holders
from ..parameters.groups import derive_group_sessions, group_sizes, group_threshold, min_groups, min_selected_groups
from ..parameters.noise import check_noise
from ..parameters.sketch import check_sketch_session
from ..parameters.staleness import is_balanced
from ..parameters.thresholds import share_threshold
from ..protocol.share_sizes import UNEQUAL_RULES, check_shares_session


@dataclass(frozen=True, slots=True, kw_only=True)
class SumPolicy:
    """A site's conditions for taking part in a secure sum.

    Attributes:
        modes: allowed protections.
        min_sites: fewest sites at any stage.
        min_survivors: fewest sites in a sum; a session always needs half of its participants as well.
        min_honest: fewest sites beside the colluding ones in a sum; with 2, either can work out the other's update.
        colluding_percent: how many of the participants must be assumed to collude with the server, rounded up.
        colluding_percent_in_groups: the same for sums over groups, where all of them may be in one group.
        regrouping: whether groups may be drawn anew in every round of a run.
        trainings_per_model: in how many rounds an update of one model may be sent. With more than 1 the sums that this
            site sees tell of no few sites, but it does not see those that are opened without it.
        repeats: when a model may be trained from again regardless of ``trainings_per_model``.
        unequal_weights: whether a sum may weigh one update more than another; its remainders by a common divisor of
            weights then show the others' rest: up to the whole of an update.
        example_weights: whether masks may weight updates by example counts, which can reveal one update.
        mixed_models: whether the updates in a sum may start from different models, as those of asynchronous runs do. A
            server that lies can then give all others models that teach them nothing, and is left with one update.
        clip_norms: least and greatest clip norm.
        scales: least and greatest scale.
        min_noise_multiplier: least noise in a sum of updates, in units of the clip norm.

    In a session of groups, ``min_sites``, ``min_survivors`` and ``min_honest`` are of every group; so they are of every
    group of those selected, where updates in shares are summed in groups.

    Raises:
        ConfigError: fewer than 2 honest sites, no share of colluders at all, ranges that hold nothing, negative noise,
            no training at all.
    """

    modes: frozenset[Mode] = frozenset({Mode.MASKS})
    min_sites: int = 5
    min_survivors: int = 5
    min_honest: int = 3
    colluding_percent: int = 20
    colluding_percent_in_groups: int = 20
    regrouping: bool = False
    unequal_weights: bool = False
    trainings_per_model: int = 1
    repeats: Literal["never", "same-participants", "always"] = "never"
    mixed_models: bool = False
    clip_norms: tuple[float, float] = (1e-6, 1e6)
    scales: tuple[float, float] = (1.0, 2.0**40)
    min_noise_multiplier: float = 0.0
    example_weights: bool = True

    def __post_init__(self) -> None:
        if self.min_honest < 2:
            raise ConfigError(f"min_honest is {self.min_honest}; a sum with one honest site is that site's update")
        if self.trainings_per_model < 1:
            raise ConfigError(f"trainings_per_model is {self.trainings_per_model}, expected 1 or more")
        for name in ("colluding_percent", "colluding_percent_in_groups"):
            if not 0 <= getattr(self, name) < 100:
                raise ConfigError(f"{name} is {getattr(self, name)}, expected 0 to 99")
        for name, (low, high) in (("clip_norms", self.clip_norms), ("scales", self.scales)):
            if not 0 < low <= high:
                raise ConfigError(f"{name} is {low} to {high}, expected positive numbers in order")
        if not self.min_noise_multiplier >= 0:
            raise ConfigError(f"min_noise_multiplier is {self.min_noise_multiplier}, expected 0 or more")

    def colluders(self, num_sites: int, mode: Mode = Mode.MASKS) -> int:
        """Fewest colluders that a session of so many sites must withstand."""
        percent = self.colluding_percent_in_groups if mode is Mode.GROUPS else self.colluding_percent
        return -(-num_sites * percent // 100)

    def require(self, session: SessionDescriptor) -> None:
        """Check every inequality on which the secrecy of an update rests.

        Raises:
            SecureSumFailed: "policy", with the first that does not hold; "bad-grouping" for groups that are too small.
        """
        n, c, mode = session.num_sites, session.colluders, session.mode
        expected = max(self.colluders(n, one) for one in ((mode, Mode.GROUPS) if session.in_groups else (mode,)))
        _require(
            (mode in self.modes, f"this site does not allow the protection {mode.name.lower()!r}"),
            *self._noise(session),
            (c >= expected, f"the session withstands {c} colluding sites, this site expects {expected} of {n}"),
            (
                session.whole or self.clip_norms[0] <= session.clip_norm <= self.clip_norms[1],
                f"the clip norm {session.clip_norm:g} is outside {self.clip_norms[0]:g} to {self.clip_norms[1]:g}",
            ),
            (
                self.scales[0] <= session.scale <= self.scales[1],
                f"the scale {session.scale:g} is outside {self.scales[0]:g} to {self.scales[1]:g}",
            ),
            (
                self.mixed_models or not session.staleness,
                "the updates start from different models; this site does not allow mixed_models",
            ),
            (
                self.example_weights or not session.weighted,
                'this site does not allow example_weights: set aggregator.weighting = "uniform"',
            ),
        )
        self.require_mixed(session, session.participants)
        match mode:
            case Mode.MASKS:
                _require(
                    (
                        session.rule in ("mean", INTEGER_SUM),
                        f"the rule {session.rule!r} needs more than a sum of masked updates",
                    )
                )
                self._require_sum(session)
            case Mode.GROUPS:
                self._require_groups(session)
            case Mode.SKETCH | Mode.SHARES:
                fault = check_sketch_session(session) if mode is Mode.SKETCH else check_shares_session(session)
                _require(
                    (fault is None, fault or ""),
                    (
                        self.unequal_weights or session.rule not in UNEQUAL_RULES,
                        f"the rule {session.rule!r} weighs one update more than another, which can show a single one; "
                        "this site does not allow unequal_weights",
                    ),
                )
                self._require_sum(session)
                if session.in_groups:
                    self._require_selected_groups(session)

    def require_weights(self, weights: Collection[int]) -> None:
        """Check what the updates in a sum weigh, before it is acknowledged.

        With weights 1024 and otherwise 1023, the sum modulo 1023 is the one update that weighs more. Weights that are
        alike are 1.

        Raises:
            SecureSumFailed: "policy".
        """
        alike = set(weights) == {1}
        reason = f"a sum weighs updates from {min(weights)} to {max(weights)}, this site expects 1 for each"
        _require((self.unequal_weights or alike, reason))

    def require_mixed(self, session: SessionDescriptor, summed: Collection[bytes]) -> None:
        """Check that no update stands out of a sum because the others are discounted for their age.

        Raises:
            SecureSumFailed: "selection-too-small".
        """
        if not session.staleness:
            return
        weights, least = dict(zip(session.participants, session.staleness, strict=True)), session.colluders
        least += self.min_honest
        if not is_balanced([weights[site] for site in summed], least):
            reason = f"the youngest updates outweigh the others: the sum hides them less than one of {least} alike"
            raise abort(AbortCode.SELECTION_TOO_SMALL, reason)

    def _noise(self, session: SessionDescriptor) -> tuple[tuple[bool, str], ...]:
        """That there is enough noise, where noise hides what it is meant to hide; whole numbers as they are."""
        mode, silent, z = session.mode, session.noise is Noise.NONE, session.noise_multiplier
        return (
            (
                session.whole or z >= self.min_noise_multiplier,
                f"the noise multiplier is {z:g}, this site expects at least {self.min_noise_multiplier:g}",
            ),
            (
                silent or mode in (Mode.MASKS, Mode.GROUPS),
                f"noise would drown the distances that the protection {mode.name.lower()!r} is for",
            ),
            (
                silent or not session.weighted,
                "with noise every site weighs the same: a weight would show it up to 1024 times over",
            ),
            (
                not session.whole or (mode is Mode.MASKS and not session.weighted and session.scale == 1),
                "whole numbers are summed under masks, unweighted, with scale 1",
            ),
        )

    def _require_sum(self, session: SessionDescriptor) -> None:
        """One sum of masked updates over all the participants."""
        n, c = session.num_sites, session.colluders
        t = share_threshold(n, c, session.degree)
        survivors = max(self.min_survivors, c + self.min_honest, -(-n // 2))
        _require(
            (
                session.min_sites >= self.min_sites,
                f"min_sites is {session.min_sites}, this site expects {self.min_sites}",
            ),
            (
                session.min_sites - c >= self.min_honest,
                f"min_sites {session.min_sites} less {c} colluders is below {self.min_honest} honest sites",
            ),
            (n >= session.min_sites, f"{n} sites take part, fewer than min_sites {session.min_sites}"),
            (
                session.min_survivors >= survivors,
                f"min_survivors is {session.min_survivors}, this site expects {survivors}",
            ),
            (session.threshold == t, f"the threshold is {session.threshold}, this site works out {t}"),
            (t <= num_holders(n, session.degree), f"{t} shares are needed, more than there are holders"),
            (session.fits, f"a sum of {n} sites can overflow words of {session.ring.value} bits"),
            (not (fault := check_noise(session)), fault),
        )

    def _require_selected_groups(self, session: SessionDescriptor) -> None:
        """A sum in every group of those selected. Who makes the selection can put all colluders into one group."""
        g, c, fewest = session.group_size, session.colluders, min_selected_groups(session.byzantine)
        _require(
            (
                Mode.GROUPS in self.modes,
                f"the rule {session.rule!r} needs sums of groups, which this site does not allow",
            ),
            (self.regrouping, "this site does not allow groups that change from round to round, as those selected do"),
            (
                session.num_sites >= fewest * g,
                f"{session.num_sites} sites cannot be {fewest} groups of {g}, as {session.byzantine} attackers need",
            ),
        )
        least = max(self.min_sites, self.min_survivors, c + self.min_honest)
        if g < least:
            reason = f"those selected are summed in groups of {g}, this site expects groups of at least {least}"
            raise abort(AbortCode.BAD_GROUPING, reason)

    def _require_groups(self, session: SessionDescriptor) -> None:
        """A sum of masked updates in every group, and more groups than attackers can outvote."""
        n, g, f = session.num_sites, session.group_size, session.byzantine
        least = max(2, session.min_sites, self.min_sites)
        if not least <= g <= n:
            reason = f"the session has groups of {g} from {n} sites, this site expects groups of at least {least}"
            raise abort(AbortCode.BAD_GROUPING, reason)
        sizes, t = group_sizes(n, g), group_threshold(n, session.colluders, session.degree, g)
        _require(
            (
                self.regrouping or not session.regroups,
                "this site does not allow groups that change from round to round",
            ),
            (not session.weighted, "sums over groups are not weighted: a weight that is a lie would outweigh the rest"),
            (len(sizes) >= min_groups(f), f"{f} attackers can outvote {len(sizes)} groups of {g} from {n} sites"),
            (session.threshold == t, f"the threshold is {session.threshold}, this site works out {t}"),
        )
        for size, group in {group.num_sites: group for group in derive_group_sessions(session)}.items():
            try:
                self._require_sum(group)
            except SecureSumFailed as error:
                raise abort(AbortCode.POLICY, f"in a group of {size}: {error}") from None


def _require(*conditions: tuple[bool, str]) -> None:
    for holds, reason in conditions:
        if not holds:
            raise abort(AbortCode.POLICY, reason)
