"""``policy.toml``: what a site allows. What is not named is refused; a refusal is a value.

``[analytics]`` in ``policy.toml``: which questions about its records a site answers. By default none.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from datetime import time
from typing import Annotated, Literal

from pydantic import Field, NonNegativeInt, PositiveInt, field_validator, model_validator

from ..core.configuration import Settings
from ..errors import BudgetExhausted, PolicyRefused, SiteVeto
from ..plan import MIN_MASKED_SITES, PROTECTIONS, Name, Protection
from ..privacy.accounting.renyi import epsilon
from ..privacy.analytics.policy import QueryPolicy
from ..privacy.analytics.query import KINDS, Column, Kind, Query
from ..privacy.analytics.sessions import DELTA
from ..privacy.events import Event
from ..privacy.secagg.client.policy import SumPolicy
from ..privacy.secagg.parameters.descriptor import Mode
from .bundled_digests import SUCCESSORS
from .config import quote_toml
from .ledger.settings import DatasetSettings


class QuerySettings(Settings):
    """What a site demands of a query; what it demands of a secure sum holds beside it.

    Attributes:
        columns: what may be asked about, or "any".
        kinds: which kinds of question are answered.
        min_sites: fewest sites in an answer.
        min_records: with fewer records for a question this site does not answer.
        min_noise_multiplier: least noise, in units of what one person can add; 0 allows exact answers.
        max_epsilon: how much all answers together may cost a person in this site's records, at δ = 10⁻⁶; None is no
            limit. An exact answer costs more than any.
        dataset: whose records these are, whose privacy budget answers then count in too; None is nobody's.
        max_counters: without noise, so many counters of a question at most.
        max_records_per_person: so many records of one person at most.
    """

    columns: tuple[Column, ...] | Literal["any"] = ()
    kinds: tuple[Kind, ...] = KINDS
    min_sites: PositiveInt = 5
    min_records: NonNegativeInt = 5
    min_noise_multiplier: Annotated[float, Field(ge=0)] = 0.0
    max_epsilon: Annotated[float, Field(gt=0)] | None = None
    dataset: Name | None = None
    max_counters: PositiveInt = 64
    max_records_per_person: PositiveInt = 1

    def require(self, query: Query) -> None:
        """Check a query, before a record is looked at.

        Raises:
            SiteVeto: with the first condition that does not hold.
        """
        QueryPolicy(
            columns=None if self.columns == "any" else frozenset(self.columns),
            kinds=frozenset(self.kinds),
            min_sites=self.min_sites,
            min_noise_multiplier=self.min_noise_multiplier,
            max_counters=self.max_counters,
            max_records_per_person=self.max_records_per_person,
        ).require(query)

    def require_budget(self, query: Query, spent: Iterable[Event]) -> None:
        """Check what answering would have cost together with all that was answered before.

        Raises:
            BudgetExhausted: it is too much.
        """
        if self.max_epsilon is not None and (total := epsilon(spent, DELTA)) > self.max_epsilon:
            raise BudgetExhausted(
                f"query {query.name!r}: all answers together would be ε = {total:.4g} at δ = {DELTA:g}, this site "
                f"allows {self.max_epsilon:g}"
            )

    def require_records(self, query: Query, num_records: tuple[float, ...]) -> None:
        """Check that there are enough records for each question. How many there are, the refusal does not say.

        Raises:
            SiteVeto: there are too few.
        """
        for question, number in zip(query.questions, num_records, strict=True):
            if number < self.min_records:
                raise SiteVeto(
                    f"query {query.name!r}: this site has fewer records with a value in {question.column!r} than its "
                    f"min_records {self.min_records}"
                )


ANY_CODE = "any"
ANY_KEY = "any"
ANY_SITE = "*"
_HOURS = re.compile(r"([01]\d|2[0-3]):([0-5]\d)-(?:([01]\d|2[0-3]):([0-5]\d)|24:00)")


PeerName = Annotated[str, Field(pattern=r"^(\*|[a-z0-9][a-z0-9._-]{0,62})$")]
PeerKey = Annotated[str, Field(pattern=r"^(any|[0-9a-f]{32})$")]


class TaskPolicy(Settings):
    """An allowed task: the SHA-256 of the code that was looked at, or "any"; and the dataset that it uses.

    Tasks that use the same records, or some derived from them, name the same dataset. Unset, it is the task's own, and
    has the task's name.
    """

    code_sha256: Annotated[str, Field(pattern=r"^(any|[0-9a-f]{64})$")]
    dataset: Name | None = None

    def allows(self, code_sha256: str) -> bool:
        """Return whether the pin covers this code, or a released version of the same bundled task."""
        return self.code_sha256 in (ANY_CODE, code_sha256) or SUCCESSORS.get(self.code_sha256) == code_sha256


class SecAggSettings(Settings):
    """What a site demands of a secure sum, whatever the server asks for.

    The defaults are lowered for a site that allows plain updates and sets no limit here (``Policy.for_updates``).

    Attributes:
        min_sites: fewest sites at any stage.
        min_survivors: fewest sites in a sum.
        min_honest: fewest sites beside those that may collude with the server.
        colluding_percent: how many of the sites must be assumed to collude.
        colluding_percent_in_groups: the same where sums are over groups, since all of them may be in one.
        regrouping: whether groups may be drawn anew in every round, which lets more be worked out.
        trainings_per_model: in how many rounds an update of one model may be sent; with 2, once more after a round
            that came to nothing once its sum was open, to a server that is trusted not to make up such rounds.
        repeat_starts: further cases in which a model may be trained from again: "same-participants" (every sum is over
            exactly the same sites) and "dp-sgd" (the training is charged against the dataset's ``max_epsilon``).
        unequal_weights: whether a sum may weigh one update more than another, which can show the whole of one.
        example_weights: whether masks may weight updates by example counts, which can reveal one update.
        mixed_models: whether the updates in a sum may start from different models, as those of asynchronous runs do; to
            a server that is trusted not to choose models so that one update is left.
        min_noise_multiplier: least noise in a sum, in units of the clip norm.
        smallest_clip_norm, largest_clip_norm: what an update may be clipped to.
    """

    min_sites: PositiveInt = 5
    min_survivors: PositiveInt = 5
    min_honest: Annotated[int, Field(ge=2)] = 3
    colluding_percent: Annotated[int, Field(ge=0, lt=100)] = 20
    colluding_percent_in_groups: Annotated[int, Field(ge=0, lt=100)] = 20
    regrouping: bool = False
    trainings_per_model: PositiveInt = 1
    repeat_starts: tuple[Literal["same-participants", "dp-sgd"], ...] = ()
    unequal_weights: bool = False
    example_weights: bool = True
    mixed_models: bool = False
    min_noise_multiplier: Annotated[float, Field(ge=0)] = 0.0
    smallest_clip_norm: Annotated[float, Field(gt=0)] = 1e-6
    largest_clip_norm: Annotated[float, Field(gt=0)] = 1e6


class Policy(Settings):
    """What a site allows.

    Attributes:
        tasks: the tasks that may run; none unless named.
        datasets: what all work on a dataset together may cost whoever is in it; no limit, unless named.
        hours: "20:00-06:00" in local time, the end excluded; None is always.
        smallest_cohort: refuse a round with fewer sites, in which one update could be guessed.
        max_rounds: refuse to train in more rounds of one run than this; None is no limit.
        evaluate: whether it measures models, and tells the server what it found.
        protections: how its updates may be protected; where "none" is not among them, the server never
            sees one.
        secure: what it demands of a secure sum.
        analytics: which questions about its records it answers; none, unless columns are named.
        peers: with which other sites it exchanges models, by name: the id of the key with which that site must sign, or
            "any" of the operator's roster. "*" is every site.
    """

    tasks: dict[Name, TaskPolicy] = Field(default_factory=dict)
    datasets: dict[Name, DatasetSettings] = Field(default_factory=dict)
    hours: str | None = None
    smallest_cohort: PositiveInt = 1
    max_rounds: PositiveInt | None = None
    evaluate: bool = True
    protections: tuple[Protection, ...] = PROTECTIONS
    secure: SecAggSettings = SecAggSettings()
    analytics: QuerySettings = QuerySettings()
    peers: dict[PeerName, PeerKey] = Field(default_factory=dict)

    @property
    def relaxed(self) -> bool:
        """Whether the site allows plain updates and sets no secure aggregation limit of its own."""
        return "none" in self.protections and self.secure.model_fields_set <= {"repeat_starts"}

    def for_updates(self, mode: Mode, *, noised: bool = False, dp_sgd_task: str | None = None) -> SumPolicy:
        """Return the limits for securely aggregating values that a plain run would send unmasked.

        Args:
            mode: the secure aggregation mode.
            noised: whether the sum has distributed DP noise. Its ε depends on the assumed share of colluders, which
                is therefore not relaxed.
            dp_sgd_task: the task, if the update is trained with DP-SGD.
        """
        limits = self.for_sums()
        if not self.relaxed:
            budgeted = dp_sgd_task is not None and self.limits_of(self.dataset_of(dp_sgd_task)).max_epsilon is not None
            return replace(limits, repeats="always") if budgeted and "dp-sgd" in self.secure.repeat_starts else limits
        limits = replace(limits, repeats="always", mixed_models=True)
        if mode is not Mode.MASKS:
            return limits
        fewest = min(limits.min_sites, max(MIN_MASKED_SITES, self.smallest_cohort))
        percent = limits.colluding_percent if noised else 0
        return replace(limits, min_sites=fewest, min_survivors=fewest, min_honest=2, colluding_percent=percent)

    def for_queries(self) -> SumPolicy:
        """Return the limits for federated analytics: strict, except for an explicit ``analytics.min_sites``."""
        limits = self.for_sums()
        if not self.relaxed:
            return limits
        fewest = min(limits.min_sites, self.analytics.min_sites)
        return replace(limits, min_sites=fewest, min_survivors=fewest)

    def for_sums(self) -> SumPolicy:
        """Return the limits of ``[secure]``, without any relaxation."""
        wanted = self.secure
        return SumPolicy(
            modes=frozenset(Mode[name.upper()] for name in self.protections if name != "none"),
            min_sites=wanted.min_sites,
            min_survivors=wanted.min_survivors,
            min_honest=wanted.min_honest,
            colluding_percent=wanted.colluding_percent,
            colluding_percent_in_groups=wanted.colluding_percent_in_groups,
            regrouping=wanted.regrouping,
            trainings_per_model=wanted.trainings_per_model,
            repeats="same-participants" if "same-participants" in wanted.repeat_starts else "never",
            unequal_weights=wanted.unequal_weights,
            example_weights=wanted.example_weights,
            mixed_models=wanted.mixed_models,
            min_noise_multiplier=wanted.min_noise_multiplier,
            clip_norms=(wanted.smallest_clip_norm, wanted.largest_clip_norm),
        )

    def dataset_of(self, task: str) -> str:
        """The dataset that a task uses."""
        allowed = self.tasks.get(task)
        return (allowed and allowed.dataset) or task

    def limits_of(self, dataset: str) -> DatasetSettings:
        """What work on a dataset may cost."""
        return self.datasets.get(dataset, DatasetSettings())

    @model_validator(mode="after")
    def _no_budget_is_of_nothing(self) -> Policy:
        used = {self.analytics.dataset, *map(self.dataset_of, self.tasks)}
        if unused := sorted(set(self.datasets) - used):
            raise ValueError(
                f"datasets.{unused[0]} limits nothing, as no task uses it: set dataset = {quote_toml(unused[0])} under "
                "those that do"
            )
        return self

    @field_validator("peers")
    @classmethod
    def _one_key_is_one_sites(cls, peers: dict[str, str]) -> dict[str, str]:
        if peers.get(ANY_SITE, ANY_KEY) != ANY_KEY:
            raise ValueError(f'"*" is every site, so its key can only be "{ANY_KEY}"')
        return peers

    @field_validator("hours")
    @classmethod
    def _two_times(cls, hours: str | None) -> str | None:
        if hours is not None and not _HOURS.fullmatch(hours):
            raise ValueError("hours are written like 20:00-06:00")
        if hours is not None and len(set(hours.split("-"))) == 1:
            raise ValueError("hours that end when they begin are empty; leave them out to allow every hour")
        return hours


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkRequest:
    """What a policy is asked about.

    Attributes:
        task: the task the server names.
        code_sha256: the digest of that task's code as installed here.
        cohort_size: how many sites are asked in this round.
        rounds_done: in how many rounds of this run the site has trained before.
        rounds: how many rounds the run plans.
        local_time: the site's wall clock.
        trains: False for an evaluation, which spends no round.
        protection: of the update.
        prepares: whether the update is for a later secure sum, among others that start from other models.
    """

    task: str
    code_sha256: str
    cohort_size: int
    rounds_done: int
    rounds: int
    local_time: time
    trains: bool = True
    protection: Protection = "none"
    prepares: bool = False


@dataclass(frozen=True, slots=True)
class PolicyRefusal:
    """No, and why: ``code`` names an error class, ``reason`` is one sentence for the operator."""

    code: str
    reason: str

    @property
    def error(self) -> PolicyRefused:
        """The same as an exception."""
        return (BudgetExhausted if self.code == BudgetExhausted.__name__ else SiteVeto)(self.reason)


def check(policy: Policy, request: WorkRequest) -> PolicyRefusal | None:
    """The site's answer to a request: None is yes."""
    allowed = policy.tasks.get(request.task)
    if allowed is None:
        return _no(SiteVeto, f"the site's policy does not allow the task {request.task}")
    if not allowed.allows(request.code_sha256):
        return _no(
            SiteVeto,
            f"the code of task {request.task} changed since the site allowed it: its digest is "
            f"{request.code_sha256[:12]}…, allowed is {allowed.code_sha256[:12]}…",
        )
    if not request.trains and not policy.evaluate:
        return _no(SiteVeto, "the site's policy does not allow evaluation")
    if policy.hours is not None and not is_within_hours(policy.hours, request.local_time):
        return _no(SiteVeto, f"it is {request.local_time:%H:%M} at the site, which works {policy.hours} only")
    protection = request.protection if request.trains else None
    if refusal := check_round(policy, request.cohort_size, protection, prepares=request.prepares):
        return refusal
    if request.trains and policy.max_rounds is not None and request.rounds_done >= policy.max_rounds:
        return _no(
            BudgetExhausted,
            f"the site has trained in {request.rounds_done} of the run's {request.rounds} rounds, "
            f"its policy allows {policy.max_rounds}",
        )
    return None


def check_round(
    policy: Policy, cohort_size: int, protection: Protection | None, *, prepares: bool = False
) -> PolicyRefusal | None:
    """The site's answer to what every round of a plan has in common, with a protection if it trains: None is yes."""
    if cohort_size < policy.smallest_cohort:
        return _no(
            SiteVeto, f"the round asks {cohort_size} sites, the site's policy demands at least {policy.smallest_cohort}"
        )
    if protection is not None and protection not in policy.protections:
        return _no(
            SiteVeto, f"the run's protection is {protection}, the site's policy allows {', '.join(policy.protections)}"
        )
    if prepares and not (policy.relaxed or policy.secure.mixed_models):
        return _no(
            SiteVeto,
            "the run sums updates that start from different models, the site's policy does not allow "
            "secure.mixed_models",
        )
    return None


def check_peer(policy: Policy, site: str, id: bytes | None = None) -> PolicyRefusal | None:
    """Whether this site exchanges models with another: None is yes.

    Args:
        policy: this site's.
        site: the other's name, as the federation certifies it.
        id: of the key with which it signs; None before that is known.
    """
    wanted = policy.peers.get(site, policy.peers.get(ANY_SITE))
    if wanted is None:
        return _no(
            SiteVeto,
            f"the site's policy does not let it exchange models with {site!r}: "
            f'{quote_toml(site)} = "{ANY_KEY}" under [peers] in its policy.toml would',
        )
    if id is not None and wanted not in (ANY_KEY, id.hex()):
        return _no(SiteVeto, f"{site!r} signs with the key {id.hex()}, the site's policy expects {wanted}")
    return None


def is_within_hours(hours: str, moment: time) -> bool:
    """Whether a local time lies in ``hours``, which may reach over midnight."""
    start, end = (_minutes(part) for part in hours.split("-"))
    now = moment.hour * 60 + moment.minute
    return start <= now < end if start < end else now >= start or now < end


def format_policy_toml(allowed: Mapping[str, str]) -> str:
    """The text of a new ``policy.toml`` that allows the given tasks with exactly this code."""
    lines = [
        "# What this site allows. A task that is not named here is refused.",
        '# hours = "20:00-06:00"     # local time; outside of it all work is refused',
        "# smallest_cohort = 3       # refuse rounds with fewer sites",
        "# max_rounds = 100          # refuse to train in more rounds of one run",
        "# evaluate = false          # tell no server how well a model does here",
        '# protections = ["masks"]   # refuse runs in which the server would see this site\'s updates',
    ]
    for task, code in allowed.items():
        lines += [
            "",
            f"[tasks.{quote_toml(task)}]",
            f"code_sha256 = {quote_toml(code)}",
            f"# [datasets.{quote_toml(task)}]",
            "# max_epsilon = 8.0         # what all runs together may tell of an example; nothing leaves without noise",
        ]
    return "\n".join(lines) + "\n"


def _no(kind: type[PolicyRefused], reason: str) -> PolicyRefusal:
    return PolicyRefusal(kind.__name__, reason)


def _minutes(text: str) -> int:
    hour, minute = text.split(":")
    return int(hour) * 60 + int(minute)
