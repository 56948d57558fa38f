"""The federated statistics from which a tabular run takes its preprocessing.

They are noisy column profiles in up to four stages. The first finds each column's type and magnitude, the second its
categories or distribution, and the others zoom in on columns that vary little. Each query depends only on the plan and
on earlier answers, so a repeated submission asks the same queries and can reuse their answers.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Generator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import starmap

import numpy as np

from ...columns.cells import find_categories, to_number
from ...errors import ConfigError
from ...privacy.events import SkellamSum
from ...privacy.mechanisms.discrete import MAX_DEVIATION
from ...privacy.queries.policy import MIN_QUERY_NOISE
from ...privacy.secagg.parameters.colluders import MIN_HONEST, default_colluders
from ..analytics.answer import TWO_SIDED_95_PERCENT, Answer, Answers
from ..analytics.flow import Flow, tabulate_flow
from ..analytics.misfits import CHECK_HINT, describe_misfits
from ..analytics.profile import find_buckets
from ..analytics.query import (
    MAX_COUNTERS,
    MAX_ESTIMATES,
    MISFIT_EDGE,
    Noise,
    Profile,
    Query,
    compute_shape,
    count_estimates,
)
from ..analytics.sessions import build_reserve_event
from .budget import find_multiplier, find_total_multiplier
from .conventions import CHANGES, CONVENTIONS, Conventions, profile_conventions
from .histograms import (
    MAGNITUDES,
    SIGNIFICANT,
    Bin,
    Floats,
    compute_moments,
    compute_skewness,
    find_gap,
    find_magnitudes,
    find_modes,
    is_resolved,
    looks_constant,
    refine_bins,
    split_bins,
    trim_tails,
)
from .plan import MAX_CLASSES, Tabular, TabularPlan
from .preprocessing import NUM_BUCKETS, Categorical, Classes, Numeric, Preprocessing

STATISTICS_NAME = "tabular statistics"  # starts the name of each query
STAGE_SHARES = (0.12, 0.08, 0.02, 0.02)  # of the Rényi divergence that the target ε allows
MAX_CATEGORIES = 100  # inputs per categorical column
MAX_ROWS = 100_000_000  # per site
TEXT_SHARE = 0.2  # a column with more text among its values is categorical
MISSING_SHARE = 0.15  # the operator is warned of more missing values, which may all be at one site
MISFIT_SHARE = 0.05  # with more values that do not fit the dictionary, a site most likely codes a column differently
# Statistics of fewer rows than ten deviations of the noise are unreliable. The noisy row count needs a margin of three.
ROUGH_DEVIATIONS = 13
_SYNONYMS = (
    "male m man männlich homme masculino",
    "female f w woman weiblich femme femenino",
    "yes y ja oui",
    "no n nein non",
    "positive pos +",
    "negative neg",
)
_COLUMNS_PER_CHECK = 100
_COLUMNS_WITHOUT_DP = 16  # per query; each query has the least noise that sites accept, which grows with its columns


@dataclass(frozen=True, slots=True)
class Statistics:
    """The outcome of the queries.

    Attributes:
        num_rows: The noisy number of rows at all sites.
        events: The privacy events that the queries were charged as.
        warnings: Findings about the columns, for the operator. They follow from the noisy answers alone.
        class_counts: The noisy, positive number of rows of each class.
        flow: The noisy numbers of people who are filtered out, lack a usable target, or are used.
        target_skewness: The estimated skewness of a numeric target.
        constants: The numeric columns in which the noise hides all values but one.
    """

    preprocessing: Preprocessing
    num_rows: float
    num_sites: int
    events: tuple[SkellamSum, ...]
    warnings: tuple[str, ...]
    class_counts: tuple[float, ...] = ()
    flow: Flow | None = None
    target_skewness: float = 0.0
    constants: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class _Counts:
    """A decoded profile. ``missing`` includes the ``misfits``, unless those are only noise."""

    missing: float
    bins: Floats
    buckets: dict[int, float]
    deviation: float
    misfits: float = 0.0

    @staticmethod
    def read(question: Profile, answer: Answer) -> _Counts:
        values, first = np.array([one.value for one in answer.estimates], np.float64), answer.estimates[0]
        buckets = {int(one.label[1:]): one.value or 0.0 for one in answer.estimates[question.num_fixed :]}
        deviation = ((first.high or 0.0) - (first.value or 0.0)) / TWO_SIDED_95_PERCENT
        missing, bins = float(values[0]), values[1 : question.num_fixed]
        if not question.counts_misfits:
            return _Counts(missing, bins, buckets, deviation)
        misfits = float(bins[0]) if bins[0] > SIGNIFICANT * deviation else 0.0
        return _Counts(missing + misfits, bins[1:], buckets, deviation, misfits)

    @property
    def total(self) -> float:
        """The number of rows, without the counts that are only noise."""
        counts = (self.missing, *self.bins, *self.buckets.values())
        return max(self.misfits, float(sum(filter(self.is_significant, counts))))

    def is_significant(self, count: float) -> bool:
        return count > SIGNIFICANT * self.deviation


@dataclass(slots=True)
class _Survey:
    """The queries of one submission."""

    plan: TabularPlan
    sites: Sequence[str]
    events: list[SkellamSum] = field(default_factory=list)

    def ask(self, stage: int, profiles: Sequence[Profile]) -> Generator[Query, Answers, list[_Counts]]:
        """Ask one stage's profiles in as few queries as their size allows."""
        target = Profile(kind="profile", column=self.plan.tabular.target)
        batches = [  # the target tells a site with several tables which one is meant
            batch if any(one.column == target.column for one in batch) else (target, *batch)
            for batch in _batch_profiles(profiles, len(profiles) if self.plan.privacy else _COLUMNS_WITHOUT_DP)
        ]
        counts, noise = [], self._compute_noise(stage, sum(map(len, batches)))
        for batch in batches:
            multiplier = max(MIN_QUERY_NOISE, noise / math.sqrt(len(batch)))
            query = _build_query(self.plan, self.sites, batch, multiplier, self.events)
            answers = yield query
            self.events.append(build_event(query))
            pairs = zip(batch, answers.answers, strict=True)
            counts += [_Counts.read(profile, answer) for profile, answer in pairs if profile is not target]
        return counts

    def predict_deviation(self, stage: int, num_columns: int) -> float:
        """Return about the noise in the counts of a stage."""
        batch = num_columns if self.plan.privacy else min(num_columns, _COLUMNS_WITHOUT_DP)
        return max(MIN_QUERY_NOISE * math.sqrt(batch), self._compute_noise(stage, num_columns))

    def _compute_noise(self, stage: int, num_columns: int) -> float:
        return find_total_multiplier(self.plan.privacy) * math.sqrt(num_columns / STAGE_SHARES[stage])


def gather_statistics(
    plan: TabularPlan, sites: Sequence[str], registered_text: Collection[str] = ()
) -> Generator[Query, Answers, Statistics]:
    """Yield each query and receive its answers, then return the statistics. All ``sites`` must answer.

    The features in ``registered_text`` are categorical, even if their values look like numbers.

    Raises:
        ConfigError: The answers show that the target does not suit the plan, that a column often does not fit the
            dictionary, or that no feature is usable.
    """
    tabular, survey, warnings = plan.tabular, _Survey(plan, sites), list[str]()
    names = (tabular.target, *tabular.features)
    # This stage does not depend on the model or the classes, so a mistake in them can be corrected at no cost.
    profiles = [_profile_magnitudes(plan, name) for name in names]
    labels, *counts = yield from survey.ask(0, [profile_labels(tabular.target), *profiles])
    first, deviation = dict(zip(names, counts, strict=True)), labels.deviation
    warnings += _check_misfits(first)
    bins = {name: find_magnitudes(one.bins, one.deviation) for name, one in first.items() if name not in tabular.ranges}
    class_counts, num_rows, flow = _count_target(
        tabular, first[tabular.target], labels, bins.get(tabular.target), warnings
    )
    declared = {
        *tabular.categorical,
        *registered_text,
        *(name for name, one in plan.dictionary.items() if one.categories),
    }
    text = [
        name
        for name in tabular.features
        if name in declared or _is_categorical(name, first[name], bins.get(name), warnings)
    ]
    bins = {name: found for name, found in bins.items() if found and name not in text}
    if tabular.labels:
        bins.pop(tabular.target, None)
    gaps = {name: find_gap(found) for name, found in bins.items()}
    noise = survey.predict_deviation(1, len(bins) + len(text))
    hashed = yield from _refine(survey, bins, text)
    warnings += filter(None, (_describe_groups(name, gaps[name], find_modes(bins[name], noise)) for name in bins))
    warnings += filter(None, (_describe_synonyms(name, hashed[name]) for name in text if name not in plan.dictionary))
    bins = {name: trim_tails(found) for name, found in bins.items()}
    encoded = {name: _encode_column(tabular, name, first[name], bins, hashed, num_rows) for name in names}
    warnings += filter(None, (_describe_weakness(encoded[name]) for name in tabular.features))
    if num_rows < ROUGH_DEVIATIONS * deviation:
        warnings.append(
            f"the statistics are rough: their noise of ±{deviation:.0f} is large for about {num_rows:.0f} rows; "
            "use fewer features, give their ranges, or raise target_epsilon"
        )
    if unused := [name for name in tabular.features if encoded[name] is None]:
        message = f"too few rows have a value, or share a category, in {', '.join(map(repr, unused))}"
        if len(unused) == len(tabular.features):
            raise ConfigError(message, hint="raise target_epsilon, or give the ranges of numeric features in the plan")
        warnings.append(f"{message}, so the model does not use {'them' if unused[1:] else 'it'}")
    target = Classes(column=tabular.target, labels=tabular.labels) if tabular.labels else encoded[tabular.target]
    features = tuple(feature for name in tabular.features if (feature := encoded[name]))
    preprocessing = Preprocessing.model_validate(
        {"features": features, "target": target, "dictionary": plan.used_dictionary}
    )
    skewness = compute_skewness(bins.get(tabular.target, ()))
    events = tuple(survey.events)
    constants = tuple(name for name, found in bins.items() if looks_constant(found))
    return Statistics(
        preprocessing, num_rows, len(sites), events, tuple(warnings), class_counts, flow, skewness, constants
    )


def describe_flow(statistics: Statistics, conventions: Conventions) -> str:
    """State the record flow in one line. The people who are used include those who are held out."""
    flow = statistics.flow or Flow(used=statistics.num_rows)
    flow = replace(flow, filtering_sites=conventions.filtering_sites, assuming_sites=conventions.assuming_sites)
    if not conventions.filtering_sites:
        flow = replace(flow, filtered=None)
    counts = (f"{str(label).lower()}: {count}" for label, count, *_ in tabulate_flow(flow, 0).rows)
    margin = TWO_SIDED_95_PERCENT * flow.deviation
    return f"record flow, with noise of about ±{margin:.0f} people; {'; '.join(counts)}"


def profile_labels(target: str) -> Profile:
    """Return the first question. Its count of missing cells includes the people whom the sites filter out."""
    return _profile_categories(target, MAX_CLASSES)


def build_convention_checks(plan: TabularPlan, sites: Sequence[str]) -> list[Query]:
    """Return the queries of negligible cost that ``compare_conventions`` reads. They precede the statistics."""
    features, queries = plan.tabular.features, []
    for start in range(0, len(features), _COLUMNS_PER_CHECK):
        names = (plan.tabular.target, *features[start : start + _COLUMNS_PER_CHECK])
        multiplier = max(1000.0, 1000 * find_total_multiplier(plan.privacy))
        multiplier = min(multiplier, MAX_DEVIATION / math.sqrt(len(names)))
        queries.append(_build_query(plan, sites, tuple(map(profile_conventions, names)), multiplier, (), CONVENTIONS))
    return queries


def build_change_check(plan: TabularPlan, sites: Sequence[str], query_id: str, reserve: float | None) -> Query:
    """Return a query of negligible cost that counts the sites whose tables have changed since ``query_id``.

    Sites refuse it unless their budgets cover ``reserve``, the rest of the plan.
    """
    query = build_convention_checks(plan, sites)[0]
    return query.model_copy(update={"name": f"{CHANGES} {query_id}", "reserve": reserve})


def draft_queries(plan: TabularPlan, sites: Sequence[str]) -> list[Query]:
    """Return a short query for each stage, with the least noise that the stage can have. The first has all columns."""
    names = (plan.tabular.target, *plan.tabular.features)
    profiles = tuple(Profile(kind="profile", column=name) for name in names)
    queries: list[Query] = []
    for share in STAGE_SHARES:
        multiplier = max(MIN_QUERY_NOISE, find_total_multiplier(plan.privacy) / math.sqrt(share))
        queries.append(_build_query(plan, sites, profiles[:1] if queries else profiles, multiplier, ()))
    return queries


def build_budget_check(plan: TabularPlan, sites: Sequence[str], statistics: Statistics) -> Query:
    """Return a query of negligible cost that sites refuse unless their budgets cover the plan's training."""
    target = Profile(kind="profile", column=plan.tabular.target)
    multiplier = min(MAX_DEVIATION, 300 * find_total_multiplier(plan.privacy))
    return _build_query(plan, sites, (target,), multiplier, statistics.events)


def build_event(query: Query) -> SkellamSum:
    """Return the privacy event that sites charge for a query with Skellam noise, up to rounding."""
    variance = ((query.noise.multiplier if query.noise else 0.0) * query.l2_sensitivity) ** 2
    return SkellamSum(l2_sensitivity=query.l2_sensitivity, l1_sensitivity=query.l1_sensitivity, variance=variance)


def _build_query(
    plan: TabularPlan,
    sites: Sequence[str],
    profiles: tuple[Profile, ...],
    multiplier: float,
    spent: Sequence[SkellamSum],
    prefix: str = STATISTICS_NAME,
) -> Query:
    """Build a query that is named after its content, and that reserves the rest of the plan's ε."""
    stated = plan.secure.get("colluders")  # its type is checked with the training plan
    colluders = max(default_colluders(len(sites)), stated if isinstance(stated, int) else 0)
    query = Query(
        name="statistics",
        purpose=plan.purpose,
        approval_reference=plan.approval_reference,
        questions=profiles,
        dictionary=plan.used_dictionary,  # all of it, so that a site that refuses a column does so at once
        sites=tuple(sorted(sites)),
        min_sites=len(sites),
        colluders=min(colluders, len(sites) - MIN_HONEST),
        withhold_below=0,
        max_records_per_site=MAX_ROWS,
        noise=Noise(multiplier=math.ceil(multiplier * 1000) / 1000),
    )
    reserve = find_multiplier(plan.privacy, spent, build_reserve_event) if plan.privacy else 0.0
    return query.model_copy(update={"name": f"{prefix} {query.digest.hex()[:20]}", "reserve": reserve})


def _refine(
    survey: _Survey, bins: dict[str, list[Bin]], text: Sequence[str]
) -> Generator[Query, Answers, dict[str, _Counts]]:
    """Refine the numeric columns' ``bins`` in place, and return the counts of the categorical columns."""
    hashed: dict[str, _Counts] = {}
    for stage in range(1, len(STAGE_SHARES)):
        coarse = [name for name, found in bins.items() if stage == 1 or not is_resolved(found)]
        deviation = survey.predict_deviation(stage, len(coarse) + len(text))
        edges = {name: split for name in coarse if (split := split_bins(bins[name], deviation))}
        profiles = [*starmap(_profile_numbers, edges.items()), *map(_profile_categories, text)]
        counts = dict(zip((*edges, *text), (yield from survey.ask(stage, profiles)), strict=True))
        for name, split in edges.items():
            bins[name] = refine_bins(bins[name], split, counts[name].bins, counts[name].deviation)
        hashed, text = hashed | {name: counts[name] for name in text}, ()
    return hashed


def _profile_magnitudes(plan: TabularPlan, name: str) -> Profile:
    """Return a column's first profile. A record adds to one count only, so counting the misfits costs nothing."""
    edges = (0.0,) if name in plan.tabular.ranges else MAGNITUDES
    if name in plan.dictionary:
        edges = (MISFIT_EDGE, *edges)
    return _profile_numbers(name, edges)


def _check_misfits(counts: Mapping[str, _Counts]) -> list[str]:
    """Return a warning for each column with a few misfitting values, and raise ``ConfigError`` if one has many."""
    found = {name: describe_misfits(name, one.misfits, one.total) for name, one in counts.items() if one.misfits}
    serious = [text for name, text in found.items() if counts[name].misfits > MISFIT_SHARE * counts[name].total]
    if serious:
        raise ConfigError(
            f"{'; '.join(serious)}; training has not started, and only the first statistics were charged",
            hint=f"a site may use another unit or other codes; {CHECK_HINT}; then correct the dictionary, or the "
            "site corrects its table and registers it again",
        )
    return [f"{text}, which count as missing; {CHECK_HINT}" for text in found.values()]


def _profile_numbers(name: str, edges: tuple[float, ...]) -> Profile:
    return Profile(kind="profile", column=name, edges=edges)


def _profile_categories(name: str, k: int = MAX_CATEGORIES) -> Profile:
    return Profile(kind="profile", column=name, buckets=NUM_BUCKETS, k=k)


def _batch_profiles(profiles: Sequence[Profile], max_columns: int) -> list[tuple[Profile, ...]]:
    """Fill each batch up to the limits of a query, less two counters for the target."""
    batches: list[tuple[Profile, ...]] = []
    for profile in profiles:
        joined = (*batches[-1], profile) if batches else ()
        counters, estimates = sum(compute_shape(one).num_counters for one in joined), sum(map(count_estimates, joined))
        if 0 < len(joined) <= max_columns and counters <= MAX_COUNTERS - 2 and estimates <= MAX_ESTIMATES - 2:
            batches[-1] = joined
        else:
            batches.append((profile,))
    return batches


def _count_target(
    tabular: Tabular, numbers: _Counts, labels: _Counts, bins: Sequence[Bin] | None, warnings: list[str]
) -> tuple[tuple[float, ...], float, Flow]:
    """Check that the target's values suit the model. Return a positive count per class, the rows and their flow."""
    name, counts_C = repr(tabular.target), np.zeros(len(tabular.labels))
    if tabular.labels:
        # "no", "yes" and "0.50" may have been read as numbers.
        cells = np.array([*tabular.labels, *map(to_number, tabular.labels), 0, 1], object)
        classes = dict(zip(find_buckets(cells, NUM_BUCKETS), find_categories(cells, tabular.labels), strict=True))
        other = 0.0
        for bucket, count in labels.buckets.items():
            if classes.get(bucket, -1) >= 0:
                counts_C[classes[bucket]] += count
            elif count > (SIGNIFICANT + 1.5) * labels.deviation:  # the largest of thousands of noisy counts
                other += count
        usable, wanted = float(counts_C.sum()), f"one of the classes {', '.join(map(repr, tabular.labels))}"
    else:
        usable = float(numbers.bins.sum()) if bins is None else sum(one.count for one in bins)
        other, wanted = numbers.buckets[0] if numbers.is_significant(numbers.buckets[0]) else 0.0, "a number"
    # An unlisted label beside a class without rows is most likely that class, misspelt.
    misspelt = any(not labels.is_significant(count) for count in counts_C)
    if other:
        message = f"the target {name} is not {wanted} in about {other:.0f} of {other + max(usable, 0):.0f} rows"
        if other > 0.1 * (other + usable) or misspelt:
            fix = ', with model = "logistic"' if tabular.model == "linear" else ""
            again = "a site that corrects its table registers it again"
            raise ConfigError(message, hint=f"list its labels as classes in [tabular]{fix}; {again}")
        respell = "; a site that names a class differently needs --replace in 'site data add', or the model is biased"
        warnings.append(f"{message}, which are not used{respell if tabular.labels else ''}")
    if not numbers.is_significant(usable) or (bins and not tabular.labels and all(one.low == one.high for one in bins)):
        fix = "check the classes" if tabular.labels else "give its range"
        hint = f"{fix}, raise target_epsilon, use fewer features or add sites"
        raise ConfigError(f"too few rows have {wanted} as the target {name} to stand out from the noise", hint=hint)
    if rare := [label for label, count in zip(tabular.labels, counts_C, strict=True) if count < labels.deviation]:
        warnings.append(f"few or no rows have the class {', '.join(map(repr, rare))} in {name}")
    elif tabular.labels and (share := counts_C.max() / usable) > 0.9:
        warnings.append(
            f"about {share:.0%} of the rows have the class {tabular.labels[counts_C.argmax()]!r}, so always predicting "
            "it has that accuracy; use the predicted probabilities, with a threshold of your own"
        )
    missing = numbers.missing if numbers.is_significant(numbers.missing) else 0.0
    if (share := missing / (usable + other + missing)) > MISSING_SHARE:
        warnings.append(
            f"the target {name} is missing in about {share:.0%} of the rows, which are not used; if it differs "
            "between a person's rows, set its combine in the [dictionary]"
        )
    flow = Flow(
        filtered=labels.missing - numbers.missing,
        missing=numbers.missing + other,
        used=usable,
        deviation=math.sqrt(2) * labels.deviation,  # most of these combine two counts
    )
    return tuple(np.maximum(counts_C, labels.deviation).tolist()), usable + other + missing, flow


def _is_categorical(name: str, counts: _Counts, bins: Sequence[Bin] | None, warnings: list[str]) -> bool:
    text, numbers = counts.buckets[0], sum(one.count for one in bins or () if one.certain)
    if bins is None or not counts.is_significant(text):
        return False
    categorical = text > TEXT_SHARE * (text + numbers)
    if numbers:
        warnings.append(
            f"{name!r} has about {numbers:.0f} numbers or booleans and {text:.0f} other values, so "
            f"{'it is used as a category' if categorical else 'the other values count as missing'}; "
            "check that all sites code it alike"
        )
    return categorical


def _describe_groups(name: str, gap: tuple[float, float] | None, modes: tuple[float, float] | None) -> str:
    fix = "check that all sites use the same unit, and no number that stands for a missing value"
    if gap:
        return f"{name!r} has values below {gap[0]:.3g} and above {gap[1]:.3g}, but few in between; {fix}"
    return f"{name!r} has two groups of values, around {modes[0]:.3g} and {modes[1]:.3g}; {fix}" if modes else ""


def _describe_synonyms(name: str, counts: _Counts) -> str:
    """Look for two usual spellings of one category among the hashed values."""
    frequent = [bucket for bucket, count in counts.buckets.items() if counts.is_significant(count)]
    for words in _SYNONYMS:
        spellings = np.array(words.split(), object)
        if len(found := spellings[np.isin(find_buckets(spellings, NUM_BUCKETS), frequent)]) > 1:
            return (
                f"{name!r} seems to have both {found[0]!r} and {found[1]!r}, which count as different categories; if "
                "they mean the same, list the spellings in a [dictionary]"
            )
    return ""


def _describe_weakness(feature: Numeric | Categorical | None) -> str:
    if feature is None:
        return ""
    missing = feature.missing or 0.0 if isinstance(feature, Numeric) else feature.shares.get(-1, 0.0)
    if isinstance(feature, Categorical) and (feature.width > MAX_CATEGORIES / 2 or sum(feature.shares.values()) < 0.5):
        return (
            f"{feature.column!r} has many different values, of which {feature.width} are used as categories; dates, "
            "identifiers and free text make poor features"
        )
    return f"{feature.column!r} is missing in about {missing:.0%} of the rows" if missing > MISSING_SHARE else ""


def _encode_column(
    tabular: Tabular,
    name: str,
    first: _Counts,
    bins: Mapping[str, Sequence[Bin]],
    hashed: Mapping[str, _Counts],
    num_rows: float,
) -> Numeric | Categorical | None:
    """Return a column's encoding, or None if the statistics show no values."""
    missing = round(min(1.0, first.missing / num_rows), 4) if first.is_significant(first.missing) else None
    if name in hashed:
        counts = hashed[name]
        shares = {b: round(min(1.0, n / num_rows), 4) for b, n in counts.buckets.items() if counts.is_significant(n)}
        return Categorical(column=name, shares=shares | ({-1: missing} if missing else {})) if shares else None
    if name in tabular.ranges:
        low, high = tabular.ranges[name]
        return Numeric(column=name, centre=(low + high) / 2, scale=(high - low) / 4, missing=missing)
    if name not in bins:
        return None
    centre, scale = compute_moments(bins[name])
    return Numeric(column=name, centre=centre, scale=scale or 1.0, missing=missing)
