"""Site policy for secure aggregation. The site recomputes every threshold, so the server cannot weaken it.

Of n sites, c may collude. ``session.whole`` marks a sum of integers instead of model updates.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import count
from typing import Literal

from ....errors import ConfigError, Objection, SecureSumFailed
from ....plan import DEFAULT_MIN_SITES
from ..abort import AbortCode, abort, raise_objections, require_all
from ..parameters.descriptor import GRADIENT_SUM, INTEGER_SUM, Mode, Noise, SessionDescriptor
from ..parameters.graph import num_holders
from ..parameters.noise import check_noise
from ..parameters.staleness import is_balanced
from ..parameters.thresholds import share_threshold

UNEQUAL_WEIGHTS = "unequal-weights"  # in a refusal's reason, asks the server for a session with equal weights


@dataclass(frozen=True, slots=True, kw_only=True)
class SumPolicy:
    """A site's conditions for joining a secure aggregation session.

    Attributes:
        modes: empty if the site does not allow masks. No other mode is ever joined.
        min_sites: minimum number of sites in any phase.
        min_survivors: minimum number of sites in a sum. Half of the participants are always required too.
        min_honest: minimum number of non-colluding sites in a sum. With 2, either can derive the other's update.
        colluding_percent: percentage of participants, rounded up, that must be assumed to collude with the server.
        colluding_all_but: if set, all sites on the roster except this many must be assumed to collude.
        trainings_per_model: maximum number of rounds with an update of the same model. Above 1, the site rules out
            differencing among the sums it takes part in, but cannot see the sums unmasked without it.
        repeats: when a model may be trained from again regardless of ``trainings_per_model``.
        example_weights: whether updates may be weighted by example counts or staleness, which can reveal one update.
        mixed_models: whether summed updates may start from different models, as in asynchronous runs. A malicious
            server can then isolate one update by giving all other sites models from which they learn nothing.
        clip_norms: minimum and maximum clip norm.
        scales: minimum and maximum quantisation scale.
        min_noise_multiplier: minimum noise in a sum of updates, in units of the clip norm.
        shares_ranges: whether the site's update enters the vote on ranges. Otherwise it votes for wide words.
        causes: for refusals, the key of ``policy.toml`` that causes each limit.

    Raises:
        ConfigError: a value is out of range, such as ``min_honest`` below 2.
    """

    modes: frozenset[Mode] = frozenset({Mode.MASKS})
    min_sites: int = 5
    min_survivors: int = 5
    min_honest: int = 3
    colluding_percent: int = 20
    trainings_per_model: int = 1
    repeats: Literal["never", "same-participants", "always"] = "never"
    mixed_models: bool = False
    clip_norms: tuple[float, float] = (1e-6, 1e6)
    scales: tuple[float, float] = (1.0, 2.0**40)
    min_noise_multiplier: float = 0.0
    example_weights: bool = True
    colluding_all_but: int | None = None
    shares_ranges: bool = True
    causes: Mapping[str, str] = field(default_factory=dict, compare=False, repr=False)

    def __post_init__(self) -> None:
        if self.min_honest < 2:
            raise ConfigError(f"min_honest is {self.min_honest}; a sum with one honest site is that site's update")
        if self.trainings_per_model < 1:
            raise ConfigError(f"trainings_per_model is {self.trainings_per_model}, expected 1 or more")
        if not 0 <= self.colluding_percent < 100:
            raise ConfigError(f"colluding_percent is {self.colluding_percent}, expected 0 to 99")
        for name, (low, high) in (("clip_norms", self.clip_norms), ("scales", self.scales)):
            if not 0 < low <= high:
                raise ConfigError(f"{name} is {low} to {high}, expected positive numbers in order")
        if not self.min_noise_multiplier >= 0:
            raise ConfigError(f"min_noise_multiplier is {self.min_noise_multiplier}, expected 0 or more")

    def colluders(self, num_sites: int) -> int:
        """Return the minimum number of colluders that a session of this size must tolerate."""
        return max(-(-num_sites * self.colluding_percent // 100), num_sites - (self.colluding_all_but or num_sites))

    def count_needed(self, colluders: int = 0) -> int:
        """Return the fewest sites in a masked sum that meets the limits and tolerates at least ``colluders``."""
        sizes = count(max(self.min_sites, self.min_survivors))
        return next(n for n in sizes if n - max(colluders, self.colluders(n)) >= self.min_honest)

    def list_objections(self, session: SessionDescriptor, roster_size: int) -> list[Objection]:
        """Return what ``require_roster`` and ``require_parameters`` refuse. Equal weights are the server's to offer."""
        found = list(self._check_roster(session, roster_size))
        try:
            self.require_parameters(session)
        except SecureSumFailed as error:
            known = {objection.key for objection in found}  # the roster's bound implies that of the participants
            others = error.objections or [Objection("sum/parameters", str(error))]
            found += [objection for objection in others if objection.key not in known]
        return found

    def require_roster(self, session: SessionDescriptor, roster_size: int) -> None:
        """Check ``colluding_all_but`` against the whole roster, since the server may invite the colluders first.

        Raises:
            SecureSumFailed: "policy".
        """
        raise_objections(self._check_roster(session, roster_size))

    def _check_roster(self, session: SessionDescriptor, roster_size: int) -> Iterator[Objection]:
        expected = roster_size - (self.colluding_all_but or roster_size)
        if session.colluders < expected:
            reason = (
                f"secure aggregation tolerates {session.colluders} colluding sites, this site expects all but "
                f"{self.colluding_all_but} of the {roster_size} on the roster: set secure.colluders = {expected}, with "
                f"at least {expected + self.min_honest} sites in every sum"
            )
            objection = Objection("sum/roster", reason, "secure.colluding_all_but")
            yield _await_sites(objection, session, self.count_needed(expected))

    def require(self, session: SessionDescriptor) -> None:
        """Check every condition on which the privacy of an update depends.

        Raises:
            SecureSumFailed: "policy" for the first violated condition.
        """
        self.require_parameters(session)
        self.require_equal_weights(session)

    def require_equal_weights(self, session: SessionDescriptor) -> None:
        """Check the weights, or raise ``SecureSumFailed``. If updates take few values, weights label their sites."""
        if self.example_weights or session.has_equal_weights:
            return
        setting = 'aggregator.weighting = "uniform"' if session.max_weight > 1 else 'buffer.staleness = "constant"'
        reason = (
            f"{UNEQUAL_WEIGHTS}: this site does not allow example_weights or unequal staleness weights, which can "
            f"reveal an update; unless the server falls back to equal weights, set {setting}"
        )
        raise_objections([replace(self._object("sum/weights", "example_weights", reason), remedy="equal-weights")])

    def require_parameters(self, session: SessionDescriptor) -> None:
        """Check everything that ``require`` does except the weights."""
        objections = list(self._check_settings(session))
        if objections:
            objections += self._check_size(session)
        raise_objections(objections)
        self.require_mixed(session, session.participants)
        require_all(
            (
                session.rule in ("mean", INTEGER_SUM, GRADIENT_SUM),
                f"the rule {session.rule!r} needs more than a sum of masked updates",
            )
        )
        self.require_sum(session)

    def require_mixed(self, session: SessionDescriptor, summed: Collection[bytes]) -> None:
        """Check that no update dominates the sum because the others are discounted for staleness.

        Raises:
            SecureSumFailed: "selection-too-small".
        """
        if not session.staleness:
            return
        weights, minimum = dict(zip(session.participants, session.staleness, strict=True)), session.colluders
        minimum += self.min_honest
        if not is_balanced([weights[site] for site in summed], minimum):
            reason = (
                "the staleness weights are too unequal for secure aggregation: the freshest updates would be hidden "
                f"less well than among {minimum} equally weighted updates"
            )
            raise abort(AbortCode.SELECTION_TOO_SMALL, reason)

    def _check_settings(self, session: SessionDescriptor) -> Iterator[Objection]:
        n, c, mode, z = session.num_sites, session.colluders, session.mode, session.noise_multiplier
        if mode is not Mode.MASKS or mode not in self.modes:
            yield Objection("sum/mode", f"this site does not allow the protection {mode.name.lower()!r}", "protections")
        if not session.whole and not z >= self.min_noise_multiplier:
            reason = f"the noise multiplier is {z:g}, this site expects at least {self.min_noise_multiplier:g}"
            yield Objection("sum/noise", reason, "secure.min_noise_multiplier")
        for holds, reason in self._format_conditions(session):
            if not holds:
                yield Objection("sum/parameters", reason)
        expected = self.colluders(n)
        if c < expected:
            reason = f"secure aggregation tolerates {c} colluding sites, this site expects {expected} of {n}"
            objection = self._object("sum/colluders", "colluding_percent", reason)
            if expected == n - (self.colluding_all_but or n):
                objection = Objection("sum/colluders", reason, "secure.colluding_all_but")
            yield replace(objection, fix=f"set secure.colluders = {expected} in the plan")
        low, high = self.clip_norms
        if not (session.whole or session.shares_noise or low <= session.clip_norm <= high):
            reason = f"the clip norm {session.clip_norm:g} is outside this site's allowed range, {low:g} to {high:g}"
            key = "secure.largest_clip_norm"
            if session.clip_norm < low:
                key = "secure.smallest_clip_norm"
            yield Objection("sum/clip-norm", reason, key)
        low, high = self.scales
        if not low <= session.scale <= high:
            reason = (
                f"the quantisation scale {session.scale:g} is outside this site's allowed range, {low:g} to {high:g}"
            )
            yield Objection("sum/scale", reason)
        if session.staleness and not self.mixed_models:
            reason = "the updates start from different models; this site does not allow mixed_models"
            yield self._object("policy/mixed-models", "mixed_models", reason)

    def _check_size(self, session: SessionDescriptor) -> Iterator[Objection]:
        """Yield one objection if a sum may have too few sites. These limits have a common remedy."""
        n, c, fewest = session.num_sites, session.colluders, session.min_sites
        survivors = max(self.min_survivors, c + self.min_honest, -(-n // 2))
        if fewest < self.min_sites:
            limit, reason = "min_sites", f"min_sites is {fewest}, this site expects {self.min_sites}"
        elif fewest - c < self.min_honest:
            limit = "min_honest"
            honest = self.min_honest
            reason = f"min_sites is {fewest}, but {c} colluding and {honest} honest sites need {c + honest}"
        elif n < fewest:
            limit, reason = "", f"{n} sites take part, fewer than min_sites {fewest}"
        elif session.min_survivors < survivors:
            limit = "min_survivors"
            reason = (
                f"min_survivors (the fewest updates in a sum) is {session.min_survivors}, this site expects {survivors}"
            )
        else:
            return
        objection, needed = self._object("sum/size", limit, reason), max(fewest, self.count_needed(c))
        fix = f"set secure.min_sites and cohort.minimum to {needed} in the plan"
        if n >= needed:  # waiting for more sites would not help
            objection = replace(objection, fix=fix)
        if needed > DEFAULT_MIN_SITES:  # by itself, a server meets only the strict defaults
            objection = replace(objection, fix=fix)
        yield _await_sites(objection, session, needed)

    def _object(self, rule: str, limit: str, reason: str) -> Objection:
        key = self.causes.get(limit, "")
        return Objection(rule, reason + describe_cause(limit, key), key)

    def _format_conditions(self, session: SessionDescriptor) -> tuple[tuple[bool, str], ...]:
        """Return the conditions on weights, distributed DP noise and integer sums."""
        return (
            (
                session.noise is Noise.NONE or not session.weighted,
                "noise requires equal weights: a weight would multiply a site's sensitivity",
            ),
            (
                not session.whole or (not session.weighted and session.scale == 1),
                "analytics counts must be aggregated with protection 'masks', unweighted, with scale 1",
            ),
            (session.fixed_point is not None or not session.weighted, "example weights need the fixed-point format"),
        )

    def require_sum(self, session: SessionDescriptor) -> None:
        """Check the thresholds of one sum over all participants."""
        n, c = session.num_sites, session.colluders
        t = share_threshold(n, c, session.degree)
        raise_objections(self._check_size(session))
        require_all(
            (
                session.threshold == t,
                f"the server's secret-sharing threshold is {session.threshold}, this site computes {t}",
            ),
            (
                t <= num_holders(n, session.degree),
                f"unmasking needs {t} secret shares, but fewer sites would receive one",
            ),
            (
                session.fits,
                f"a sum of {n} sites can overflow the {session.ring.value}-bit integers of secure aggregation",
            ),
            (not (fault := check_noise(session)), fault),
        )


def describe_cause(limit: str, key: str) -> str:
    """Return the end of a refusal that names the ``key`` behind a limit, or "" if there is none."""
    if not key:
        return ""
    if key in (f"secure.{limit}", "smallest_cohort", "data.min_sites"):
        return f" ({key} in the site's policy.toml)"
    if key.startswith("secure.") and key != "secure.strict":
        return f" (setting {key} makes the site strict, unless it also sets secure.strict = false)"
    return f" ({key} makes the site strict)"


def _await_sites(objection: Objection, session: SessionDescriptor, needed: int) -> Objection:
    if session.num_sites >= needed:
        return objection
    return replace(objection, remedy="sites", sites_needed=needed)
