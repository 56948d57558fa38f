"""A site's limits for the studies of one task, each with the key of ``policy.toml`` that causes it.

A site that allows plain updates gains nothing by refusing a masked round, so it has lenient limits. Any other site is
strict. In both cases, a limit that the policy states holds as written. Sites enforce these requirements, and the
planner uses them to forecast their answers.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace

from ..core.rounding import round_up
from ..errors import Objection, SiteVeto
from ..plan import DEFAULT_EPSILON, MIN_MASKED_SITES, PROTECTIONS, Protection
from ..privacy.committee.limits import describe_unequal_weights, is_weighted
from ..privacy.committee.upload_limits import RoundShape, UploadLimits, merge_limits
from ..privacy.secagg.client.policy import SumPolicy, describe_cause
from .consents import EXPOSURE, GOSSIP, MIXED_MODELS, NO_DP, PLAIN, REPEAT_STARTS, UNEQUAL_RULE_WEIGHTS

DEFAULT_MODES: tuple[Protection, ...] = ("masks", "committee")
DP_SGD_EPSILON = 10.0  # by default, the largest ε with which DP-SGD replaces a consent
_SIZE_LIMITS = ("min_sites", "min_survivors", "min_honest", "colluding_percent", "colluding_all_but")
_STRICT_SUMS = SumPolicy(example_weights=False)
_TABLES_EXPOSED = "any two colluding committee candidates can read this site's update on its tables"
_TRUST = {  # what a site accepts by listing a mode
    "committee": "any two colluding committee candidates can read its updates",
    "homomorphic": "any key holder who colludes with the server can read its updates",
}


@dataclass(frozen=True, slots=True)
class Limit:
    """One effective limit, for display. ``key`` is the key that causes it, or "" for a default."""

    name: str
    value: str
    key: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Requirements:
    """A site's requirements for one task. The defaults are those of the default policy.

    Attributes:
        modes: The secure aggregation modes that the site allows.
        task_modes: Those that it allows for the task, if it lists any.
        strict_key: The key that makes the site strict, or "" if it is lenient.
        needs_roster_key: Whether invented participants would defeat the site's limits.
        secure: The limits of ``[secure]``, with the strict defaults.
        stated: The keys of ``[secure]`` that the policy sets.
        consents: The keys in ``consents.CONSENTS`` with which the site consents.
        table_sites: The fewest sites in a result on registered tables, or 0 for another task.
        has_budget: Whether the task's dataset has a ``max_epsilon``.
        has_default_budget: Whether no key states that budget.
        delta: The δ at which the site computes ε.
        sum_epsilon, committee_epsilon: The ``dp_sgd_epsilon`` of ``[secure]`` and of ``[committee]``.
        repeats_dp_sgd: Whether ``repeat_starts`` lists "dp-sgd".
        max_epsilon: The dataset's budget.
        small_sums: The policy's key of that name.
        has_peers: Whether the policy has a table ``[peers]``.
        approves_studies: Whether the administrator approves each study.
        limits_exposure: Whether the policy sets a ``dp_sgd_epsilon``, or a consent of ``[committee]``, or denies
            ``small_sums``. An approval then accepts no exposure without DP.
        accepted: The ``exposures`` that the administrator has accepted for the study in question.
    """

    task: str = ""
    modes: tuple[Protection, ...] = DEFAULT_MODES
    task_modes: tuple[Protection, ...] | None = None
    strict_key: str = "protections"
    needs_roster_key: bool = True
    secure: SumPolicy = _STRICT_SUMS
    stated: frozenset[str] = frozenset()
    consents: frozenset[str] = frozenset()
    smallest_cohort: int = 1
    table_sites: int = 0
    max_rounds: int | None = None
    has_budget: bool = True
    has_default_budget: bool = True
    delta: float = 1e-5
    sum_epsilon: float = DP_SGD_EPSILON
    committee_epsilon: float = DP_SGD_EPSILON
    repeats_dp_sgd: bool = False
    max_epsilon: float = DEFAULT_EPSILON
    small_sums: bool = True
    has_peers: bool = False
    approves_studies: bool = True
    limits_exposure: bool = False
    accepted: frozenset[str] = frozenset()

    @property
    def is_strict(self) -> bool:
        """Whether the strict limits apply where the policy states none."""
        return bool(self.strict_key)

    @property
    def states_hiding(self) -> bool:
        """Whether the policy sets a limit that would be void if one party could read the update."""
        if self.table_sites or not any(map(self.allows_mode, self.modes)):
            return True
        return self._states_limits

    @property
    def _states_limits(self) -> bool:
        return any(f"secure.{name}" not in self.consents for name in self.stated - {"strict", "dp_sgd_epsilon"})

    @property
    def _relies_on_budget(self) -> bool:
        """Whether the budget replaces consents under DP-SGD. Beside stated limits, only a stated budget does."""
        if self.has_default_budget:
            return self.max_epsilon <= DP_SGD_EPSILON and not self._states_limits and not self.limits_exposure
        return self.has_budget

    def trusts_own_noise(self, epsilon: float) -> bool:
        """Return whether DP-SGD with local noise and this total ε protects an update that is not hidden."""
        limit = min(self.sum_epsilon, self.committee_epsilon)
        if not limit:
            return False
        return min(epsilon, self.max_epsilon) <= limit

    def describe_study_consent(self, otherwise: str) -> str:
        """Return the fix for an exposure that an approval could accept. ``otherwise`` is the change to the policy."""
        limit = min(self.sum_epsilon, self.committee_epsilon)
        fix = f"the site {otherwise} in its policy.toml"
        if self.states_hiding or not limit:
            return fix
        study = f"with DP-SGD, a privacy.target_epsilon of at most {limit:g} at δ = {self.delta:g}"
        if not self.approves_studies:
            study += " and approve_studies = true at the site"
        return f"{study}, its administrator can accept that for one study; otherwise {fix}"

    def find_key(self, limit: str) -> str:
        """Return the key that causes a limit of ``[secure]``, or "" if it has the lenient default."""
        if limit in self.stated:
            return f"secure.{limit}"
        return self.strict_key

    def list_limits(self) -> list[Limit]:
        """Return the limits of a masked training round without DP, and those of the whole run."""
        sums, modes_key = self.for_training(), ""
        if self.task_modes is not None:
            modes_key = f"tasks.{self.task}.protections"
        elif self.modes != DEFAULT_MODES:
            modes_key = "protections"
        modes = [mode for mode in self.modes if self.task_modes is None or mode in self.task_modes]
        fewest = max(("min_sites", "min_survivors"), key=lambda name: getattr(sums, name))
        limits = [
            Limit("modes", ", ".join(modes) or "no mode", modes_key),
            Limit("fewest sites in a masked sum", str(getattr(sums, fewest)), sums.causes[fewest]),
            Limit("fewest honest sites in it", str(sums.min_honest), sums.causes["min_honest"]),
            Limit("assumed colluders", f"{sums.colluding_percent}%", sums.causes["colluding_percent"]),
        ]
        if sums.colluding_all_but:
            limits[-1] = Limit("assumed colluders", f"all but {sums.colluding_all_but}", "secure.colluding_all_but")
        if sums.repeats != "always":
            limits.append(Limit("updates per model", str(sums.trainings_per_model), sums.causes["trainings_per_model"]))
        if sums.min_noise_multiplier:
            limits.append(
                Limit("least noise in a sum", f"{sums.min_noise_multiplier:g}", "secure.min_noise_multiplier")
            )
        if self.smallest_cohort > 1:
            limits.append(Limit("fewest sites in any round", str(self.smallest_cohort), "smallest_cohort"))
        if self.max_rounds is not None:
            limits.append(Limit("rounds per run", str(self.max_rounds), "max_rounds"))
        return limits

    # Any round

    def check_round(
        self, cohort_size: int, protection: Protection | None, *, prepares: bool = False, gossips: bool = False
    ) -> Iterator[Objection]:
        """Yield the objections to a round's size and mode.

        Args:
            protection: None for an evaluation.
            prepares: Whether the update will be securely aggregated with updates from other models.
            gossips: Whether the model goes to peers, and not to the server.
        """
        if cohort_size < self.smallest_cohort:
            reason = f"the round has {cohort_size} sites, but the site's smallest_cohort is {self.smallest_cohort}"
            yield Objection("policy/smallest-cohort", reason, "smallest_cohort", "", "sites", self.smallest_cohort)
        if protection is not None:
            if gossips:
                yield from self._check_gossip()
            elif protection == "none":
                yield from self._check_plain()
            else:
                yield from self._check_mode(protection)
            if cohort_size < self.table_sites:
                reason = f"the round has {cohort_size} sites, but the site's tables need {self.table_sites}"
                yield Objection("policy/table-sites", reason, "data.min_sites", "", "sites", self.table_sites)
        if prepares and not self.for_updates().mixed_models:
            key = self.find_key("mixed_models")
            reason = (
                "asynchronous secure aggregation sums updates that start from different models, but the site's policy "
                f"does not allow {MIXED_MODELS.key}{describe_cause('mixed_models', key)}"
            )
            fix = self.describe_study_consent(f"sets {MIXED_MODELS.key} = true")
            yield Objection("policy/mixed-models", reason, key, fix)

    def allows_mode(self, protection: Protection) -> bool:
        """Return whether the site lists a mode, for the task too."""
        return protection in self.modes and (self.task_modes is None or protection in self.task_modes)

    def _check_gossip(self) -> Iterator[Objection]:
        if GOSSIP in self.accepted:
            return
        for objection in self._check_mode("none"):
            fix = self.describe_study_consent(f'adds "none" to {objection.key}')
            yield replace(objection, reason=f"gossip sends models to peers, so {objection.reason}", fix=fix)

    def _check_plain(self) -> Iterator[Objection]:
        if PLAIN in self.accepted:
            return
        for objection in self._check_mode("none"):
            change = f'adds "none" to {objection.key}'
            fix = f"the site {change} in its policy.toml"
            if self.small_sums:
                fix = self.describe_study_consent(change)
            yield replace(objection, fix=f'remove protection = "none" from the plan; or {fix}')

    def _check_mode(self, protection: Protection) -> Iterator[Objection]:
        start, fix = f"the run's protection is {protection}, but the site", ""
        if self.task_modes is not None:  # an empty list allows no mode
            allowed = ", ".join(self.task_modes)
            if not allowed:
                allowed = "no mode"
            if (protection, self.task_modes) == ("committee", ("masks",)):
                fix = 'set aggregator = "mean" in the plan, or the site adds "committee" to that key in its policy.toml'
            if protection not in self.task_modes:
                reason = f"{start} allows {allowed} for the task {self.task}"
                yield Objection("policy/protection", reason, f"tasks.{self.task}.protections", fix)
                return
        if protection not in self.modes:
            if protection in _TRUST:
                trust = _TRUST[protection]
                fix = f'to accept that {trust}, the site adds "{protection}" to protections in its policy.toml'
            yield Objection("policy/protection", f"{start}'s policy allows {', '.join(self.modes)}", "protections", fix)

    def check_enforceable(self, protection: Protection) -> Iterator[Objection]:
        """Yield the objections to a mode that would ignore a stated limit."""
        noise, key = self.secure.min_noise_multiplier, "secure.min_noise_multiplier"
        if noise and protection == "committee":
            reason = f"the committee adds no distributed DP noise, but the site's {key} is {noise:g}"
            yield Objection("policy/sum-noise", reason, key)
        if protection != "homomorphic":
            return
        if noise:
            reason = f"the site's policy sets {key}, but an encrypted sum has no such noise"
            yield Objection("policy/sum-noise", reason, key)
        # Only the server knows how many ciphertexts it has added.
        if keys := [f"secure.{name}" for name in _SIZE_LIMITS if name in self.stated and getattr(self.secure, name)]:
            reason = f"the site's policy sets {', '.join(keys)}, but it cannot verify the sites in an encrypted sum"
            fix = "use masks, or the site removes that limit; smallest_cohort applies to every mode"
            yield Objection("policy/unenforceable", reason, keys[0], fix)

    # Masked sums

    def consents_to_repeats(self, *, dp_sgd: bool) -> bool:
        """Return whether the site has given up hiding its update in aggregates of the same model."""
        if not self.is_strict and "trainings_per_model" not in self.stated:
            return True
        return dp_sgd and self.has_budget and self.repeats_dp_sgd

    def allows_repeats(self, *, dp_sgd: bool, epsilon: float = math.inf) -> bool:
        """Return whether updates from one model may enter any number of aggregates.

        The budget, or else a small total ``epsilon`` of the run, covers a DP-SGD update even if the server isolates it.
        Unless the site ``consents_to_repeats``, the model's earlier updates must have had enough noise too: see
        ``check_earlier_noise`` and ``check_total_epsilon`` in ``planning.review``.
        """
        if self.consents_to_repeats(dp_sgd=dp_sgd):
            return True
        if self.stated & {REPEAT_STARTS.name, "trainings_per_model"}:
            return False
        if self._states_limits or self.limits_exposure or self.has_budget:
            return dp_sgd and self._relies_on_budget
        return dp_sgd and self.trusts_own_noise(epsilon)

    def for_sums(self) -> SumPolicy:
        """Return the limits of ``[secure]`` without any leniency."""
        names = (*_SIZE_LIMITS, "mixed_models", "example_weights", "trainings_per_model")
        return replace(self.secure, causes={name: self.find_key(name) for name in names})

    def for_updates(self, *, noised: bool = False, dp_sgd: bool = False, epsilon: float = math.inf) -> SumPolicy:
        """Return the limits for values that a plain run would send unmasked. ``noised`` means distributed DP."""
        limits = self.for_sums()
        if self.allows_repeats(dp_sgd=dp_sgd, epsilon=math.inf if noised else epsilon):
            limits = replace(limits, repeats="always")
        if MIXED_MODELS.key in self.accepted:
            limits = self.relax(limits, mixed_models=True)
        if self.is_strict:
            return limits
        limits = self.relax(limits, mixed_models=True, example_weights=True)
        return self._relax_sizes(limits, noised=noised)

    def for_training(self, *, noised: bool = False, dp_sgd: bool = False, epsilon: float = math.inf) -> SumPolicy:
        """Return the limits for the task's update. ``epsilon`` is the run's total ε under DP-SGD."""
        limits = self.for_updates(noised=noised, dp_sgd=dp_sgd, epsilon=epsilon)
        has_own_noise = dp_sgd and not noised
        is_accepted = NO_DP in self.accepted or (has_own_noise and self._accepts_small_sums(epsilon))
        if is_accepted:
            limits = self._relax_sizes(limits, noised=True)  # a fifth of the sites may still collude
            if "min_sites" in self.stated:  # otherwise dropouts could leave a smaller sum
                limits = require_sites(limits, min(self.secure.min_survivors, limits.min_sites), "secure.min_sites")
        limits = require_sites(limits, self.table_sites, "data.min_sites")
        # The server chooses the noise, so DP-SGD alone proves nothing.
        if dp_sgd and (self._relies_on_budget or min(epsilon, self.max_epsilon) <= self.sum_epsilon):
            return self.relax(limits, example_weights=True)
        return limits

    def for_noisy_queries(self) -> SumPolicy:
        """Return a strict site's limits for statistics whose noise the sites share, and which its budget bounds.

        A fifth of the sites may still collude, so the charged ε rests on the same assumption as in a larger sum.
        """
        limits = self.for_sums()
        if not self._accepts_small_sums(math.inf):
            return limits
        limits = self._relax_sizes(limits, noised=True)
        return require_sites(limits, min(self.secure.min_survivors, limits.min_sites), "secure.min_sites")

    def _accepts_small_sums(self, epsilon: float) -> bool:
        """Return whether DP-SGD lifts the default sizes of a strict site's masked sums."""
        if not self.is_strict or not self.trusts_own_noise(epsilon):
            return False
        return self.small_sums or MIXED_MODELS.key in self.accepted  # that consent gives the server even more

    def for_metrics(self, *, strict: bool = True) -> SumPolicy:
        """Return the limits for summing evaluation metrics. ``strict`` is False if they do not rely on the masks."""
        limits = self.for_updates()
        if not strict:
            limits = self._relax_sizes(limits, noised=False)
        return require_sites(limits, self.table_sites, "data.min_sites")

    def relax(self, limits: SumPolicy, **lenient: int) -> SumPolicy:
        """Return the limits with the ``lenient`` values, except those that the policy states."""
        changes = {name: value for name, value in lenient.items() if name not in self.stated}
        causes = {**limits.causes, **dict.fromkeys(changes, "")}
        return replace(limits, causes=causes, **changes)  # type: ignore[arg-type]

    def _relax_sizes(self, limits: SumPolicy, *, noised: bool) -> SumPolicy:
        limits = self.relax(limits, min_sites=MIN_MASKED_SITES, min_survivors=MIN_MASKED_SITES)
        limits = require_sites(limits, min(self.secure.min_sites, self.smallest_cohort), "smallest_cohort")
        if self.stated & {"min_honest", "colluding_all_but"}:  # they count the honest sites besides the colluders
            return limits
        limits = self.relax(limits, min_honest=2)
        if noised:  # the ε of distributed DP depends on the share of colluders
            return limits
        return self.relax(limits, colluding_percent=0)

    # The committee

    @property
    def needs_dp_sgd(self) -> bool:
        """Whether the site accepts a committee's result that exposes its update only under DP-SGD."""
        return self.is_strict and EXPOSURE.key not in self.consents

    def list_stated_limits(self, roster_size: int) -> dict[str, UploadLimits]:
        """Return the limits on a committee that neither consent nor DP-SGD lifts, by the key that sets them."""
        secure, num_colluders = self.secure, 0
        if secure.colluding_all_but is not None:
            num_colluders = max(0, roster_size - secure.colluding_all_but)
        by_key = {
            "min_sites": UploadLimits(secure.min_sites),
            "min_survivors": UploadLimits(secure.min_survivors),
            "min_honest": UploadLimits(0, secure.min_honest, secure.colluding_percent),
            "colluding_percent": UploadLimits(0, 2, secure.colluding_percent),
            "colluding_all_but": UploadLimits(0, secure.min_honest, min_colluders=num_colluders),
        }
        return {
            "smallest_cohort": UploadLimits(min(secure.min_sites, self.smallest_cohort)),
            "data.min_sites": UploadLimits(self.table_sites),
            **{f"secure.{key}": limits for key, limits in by_key.items() if key in self.stated},
        }

    def choose_upload_limits(
        self, shape: RoundShape, dominance: str | None, forecast_epsilon: Callable[[], float | None]
    ) -> UploadLimits:
        """Return the limits to sign into an upload. Consent or DP-SGD lifts the defaults, but not what is stated.

        Args:
            dominance: How staleness weights expose the site's update, if they do.
            forecast_epsilon: Returns the run's total ε for this site, or None without DP-SGD.

        Raises:
            SiteVeto: No round of this shape can meet the limits.
        """
        stated = self.list_stated_limits(shape.roster_size)
        limits, epsilon = merge_limits(stated.values()), None
        if self.needs_dp_sgd:
            epsilon = forecast_epsilon()
        hides = self.needs_dp_sgd and not self.dp_sgd_replaces_consent(epsilon) and NO_DP not in self.accepted
        wanted = limits
        if hides:
            secure = self.secure
            strict = UploadLimits(
                max(secure.min_sites, secure.min_survivors), secure.min_honest, secure.colluding_percent
            )
            wanted = merge_limits([limits, strict])
            wanted = replace(wanted, forbids_exposure=True, allows_weights=is_weighted(shape.aggregator))
        objections = []
        for key, each in (*stated.items(), ("[secure]", limits)):
            if obstacle := shape.find_obstacle(each):
                reason = f"because of {key} in the site's policy.toml, {obstacle}"
                objections.append(_await_sites(Objection("committee/limits", reason, key), shape, wanted))
                break
        if hides and not objections and (obstacle := shape.find_obstacle(wanted)):
            objections.append(
                _await_sites(self.object_to_exposure("committee/limits", obstacle, epsilon), shape, wanted)
            )
        if hides and self.table_sites and not self.has_budget:
            objections.append(self.object_to_exposure("committee/limits", _TABLES_EXPOSED, epsilon))
        if hides and dominance:
            objections.insert(0, self.object_to_exposure("committee/staleness", dominance, epsilon))
        if wanted.allows_weights and UNEQUAL_RULE_WEIGHTS.key not in self.consents:
            reason = describe_unequal_weights(shape.aggregator)
            objections.append(self.object_to_exposure("committee/weights", reason, epsilon, UNEQUAL_RULE_WEIGHTS.key))
        if objections:
            raise SiteVeto(str(objections[0]), objections=objections)
        return wanted

    def dp_sgd_replaces_consent(self, epsilon: float | None) -> bool:
        """Return whether DP-SGD with this total ε protects an update that a committee's result exposes."""
        if epsilon is None or not self.committee_epsilon:
            return False
        return self._relies_on_budget or min(epsilon, self.max_epsilon) <= self.committee_epsilon

    def object_to_exposure(
        self, rule: str, exposure: str, epsilon: float | None, consent_key: str = EXPOSURE.key
    ) -> Objection:
        """Return the objection to a result that exposes the update, although DP-SGD does not replace consent."""
        consent, limit = f"{consent_key} = true in its policy.toml", self.committee_epsilon
        if not limit:
            fix = f"with {consent}"
        elif epsilon is None:
            fix = f'with DP-SGD ([privacy] with unit = "example" in the plan), or with {consent}'
        elif math.isinf(epsilon):
            fix = f"if the run's ε is at most {limit:g}, or with {consent}"
        else:
            exposure += f", and the run's DP-SGD gives only ε ≤ {round_up(epsilon):g} at δ = {self.delta:g}"
            fix = f"up to its committee.dp_sgd_epsilon of {limit:g}, or with {consent}"
        fix = f"the site accepts that only {fix}{describe_cause('', self.strict_key)}"
        return Objection(rule, exposure, self.strict_key, fix)


# Those of a site that lists the default protections, and has neither a budget nor approvals.
STRICT_REQUIREMENTS = Requirements(
    has_budget=False, has_default_budget=False, max_epsilon=math.inf, small_sums=False, approves_studies=False
)
# Those of a site that has given up secure aggregation too.
OPEN_REQUIREMENTS = replace(STRICT_REQUIREMENTS, modes=PROTECTIONS, strict_key="", needs_roster_key=False)


def require_sites(limits: SumPolicy, fewest: int, key: str) -> SumPolicy:
    """Return the limits with at least ``fewest`` sites in a sum, as the policy's ``key`` demands."""
    raised = [name for name in ("min_sites", "min_survivors") if getattr(limits, name) < fewest]
    return replace(
        limits,
        min_sites=max(limits.min_sites, fewest),
        min_survivors=max(limits.min_survivors, fewest),
        causes={**limits.causes, **dict.fromkeys(raised, key)},
    )


def _await_sites(objection: Objection, shape: RoundShape, limits: UploadLimits) -> Objection:
    """Return the objection with the cohort size that meets the limits, if a larger cohort does."""
    enough = shape.count_enough(limits)
    if enough is None:
        return objection
    return replace(objection, remedy="sites", sites_needed=enough)
