"""Execution of a query's analyses as a series of masked sums over the same sites.

Each sum is stored together with the next step, so a restarted server replays the analyses from the stored sums and
requests the unfinished step with the same text. See docs/extensions/analytics-design.md.
"""

from __future__ import annotations

import asyncio
import json
import math
from dataclasses import dataclass

from ....errors import AnalysisFailed, ConfigError, SecureSumFailed, TooFewSites
from ....privacy.events import Event
from ....privacy.secagg.parameters.colluders import MIN_HONEST
from ....protos.messages import Outcome, Release
from ....server.federation import Federation
from ....server.rounds.shortfall import describe_silence, format_reasons
from ....server.storage.queries import StoredQuery
from ....server.storage.records import Verdict
from ..analyses.results import Result
from ..query import Query, Step
from ..sessions import Total, read_total
from ..steps import build_results, decode_step, run_analyses
from .attempts import describe_unavailable, list_wanted, open_attempt
from .coordinator import compute_sum


class _Series:
    """The state of a query's analyses between two sums. Its methods fit models, so call them in a thread.

    Attributes:
        query: The query with its next step, or None once there are ``results``.
        events: The privacy event of each sum with noise.
        failures: The reasons for which steps had no sum.
    """

    def __init__(self, query: Query) -> None:
        self.query: Query | None = None
        self.results: tuple[Result, ...] = ()
        self.events: list[Event] = []
        self.failures: list[str] = []
        self._steps = run_analyses(query)
        try:
            self.query = next(self._steps)
        except StopIteration as finished:
            self.results = finished.value

    def advance(self, outcome: Total | str) -> None:
        """Continue with the step's sum, or end its analysis with the reason why there is none."""
        if self.query is None:
            raise _make_replay_error()
        try:
            if isinstance(outcome, str):
                self.failures.append(outcome)
                self.query = self._steps.throw(AnalysisFailed(outcome))
                return
            if len(outcome.counters_K) != self.query.shape.num_counters:
                raise _make_replay_error()
            if self.query.noise:
                self.events.append(outcome.event)
            self.query = self._steps.send(decode_step(self.query, outcome.counters_K, outcome.deviation))
        except StopIteration as finished:
            self.query, self.results = None, finished.value


@dataclass(frozen=True, slots=True)
class _Failure:
    """The reason why a step has no sum. After a refusal, the sites may still allow the next analysis."""

    problem: str
    is_refusal: bool


async def answer_analyses(fed: Federation, stored: StoredQuery) -> StoredQuery:
    """Run a query's analyses and store their results.

    Raises:
        TooFewSites: No analysis could finish, because sites are missing or have refused.
        AnalysisFailed: The stored sums do not lead to the stored step.
        RunStateError: The query has already ended.
    """
    series, cohort = await _replay(fed, stored), stored.cohort
    if series.query is not None and not stored.step_json:
        stored = fed.queries.begin_steps(stored.id, series.query.model_dump_json())
    while series.query is not None:
        outcome: Total | str
        try:
            if not stored.attempt:
                stored = await open_attempt(fed, stored)
            session, opened = await compute_sum(fed, stored, series.query)
            outcome, cohort = read_total(series.query, session.descriptor, opened), tuple(sorted(session.masked))
        except (TooFewSites, SecureSumFailed, ConfigError) as error:
            failure = _describe_failure(fed, stored, error)
            outcome = failure.problem
            while not failure.is_refusal and series.query is not None:  # each analysis would wait for the same site
                await asyncio.to_thread(series.advance, outcome)
        if series.query is not None:
            await asyncio.to_thread(series.advance, outcome)
        if series.query is not None:
            stored = _move_on(fed, stored, outcome, series.query, cohort)
    if all(result.problem in series.failures for result in series.results):
        raise TooFewSites("; ".join(dict.fromkeys(series.failures)))
    warnings = _list_warnings(fed, stored, cohort)
    results = build_results(stored.query, series.results, cohort, series.events, warnings)
    return fed.queries.save_results(stored.id, results)


def describe_progress(fed: Federation, stored: StoredQuery) -> str:
    """Return a line about the sum that a query's analyses have reached, or "" if they are not running."""
    if not stored.query.analyses:
        return ""
    if not stored.step_json or stored.state.terminal:
        return ""
    step, analyses = json.loads(stored.step_json)["step"], stored.query.analyses
    analysis = analyses[step["analysis"]]
    text = f"analysis {step['analysis'] + 1} of {len(analyses)} ({analysis.title or analysis.describe()})"
    text += f", sum {step['number'] + 1} of at most {analysis.count_steps(stored.query.context)}"
    wanted = list_wanted(fed, stored)
    if offline := describe_silence(fed, {site for site in wanted if fed.sessions.get(site) is None}):
        text += f", waiting for {format_reasons(offline)}"
    return text


async def _replay(fed: Federation, stored: StoredQuery) -> _Series:
    series = await asyncio.to_thread(_Series, stored.query)
    for number in range(1, stored.number):
        await asyncio.to_thread(series.advance, fed.queries.find_sum(stored.id, number))
    if stored.step_json:
        asked = Query.model_validate_json(stored.step_json)
        if series.query is None or not _is_same_step(asked.step, series.query.step):
            raise _make_replay_error()
        series.query = asked  # the sites have seen this text
    return series


def _is_same_step(one: Step | None, other: Step | None) -> bool:
    """Compare two steps up to rounding, in which a standby's linear algebra library may differ."""
    if one is None or other is None:
        return False
    ours, theirs = one.request.inputs, other.request.inputs
    return (
        (one.analysis, one.number, one.request.stage) == (other.analysis, other.number, other.request.stage)
        and {name: len(ours[name]) for name in ours} == {name: len(theirs[name]) for name in theirs}
        and all(
            math.isclose(a, b, rel_tol=1e-9, abs_tol=1e-12)
            for name in ours
            for a, b in zip(ours[name], theirs[name], strict=True)
        )
    )


def _make_replay_error() -> AnalysisFailed:
    return AnalysisFailed(
        "the analyses cannot be resumed, because this server computes other steps than the one that began them",
        hint="submit the query again",
    )


def _move_on(
    fed: Federation, stored: StoredQuery, outcome: Total | str, query: Query, cohort: tuple[str, ...]
) -> StoredQuery:
    """Store a step's outcome with the next step, and let the sites delete their state for it."""
    sites = stored.cohort or [
        asked.site for asked in fed.queries.asked(stored.id) if asked.verdict is not Verdict.ABSENT
    ]
    advanced = fed.queries.advance(stored, outcome, query.model_dump_json(), cohort)
    for site in sites:
        fed.sessions.send(
            site, Release(stored.work, Outcome.CANCELLED if isinstance(outcome, str) else Outcome.COUNTED)
        )
    fed.secagg.forget(stored.id, stored.number)
    return advanced


def _describe_failure(
    fed: Federation, stored: StoredQuery, error: TooFewSites | SecureSumFailed | ConfigError
) -> _Failure:
    wanted, session = list_wanted(fed, stored), fed.secagg.find(stored.work)
    refusals = {
        asked.site: f"{asked.code}: {asked.reason}"
        for asked in fed.queries.asked(stored.id)
        if asked.verdict is Verdict.REFUSED and asked.site in wanted
    }
    missing = describe_silence(fed, session.waiting if session else ())
    missing |= dict.fromkeys(fed.secagg.list_blamed(stored.work), "sent invalid secret shares")
    missing |= describe_unavailable(fed, stored, wanted - missing.keys())
    if not (missing or refusals) or fed.rosters.latest() is None:
        return _Failure("; ".join(filter(None, (str(error), error.hint))), is_refusal=False)
    problem = f"the analysis lacks {format_reasons(missing | refusals)}"
    if stored.cohort:
        problem += "; every sum needs the sites of the first"
    elif (num_left := len(wanted - missing.keys() - refusals.keys())) >= MIN_HONEST:
        problem += f"; to use only the other sites, name them in 'sites' or set min_sites = {num_left}"
        if not stored.query.noise:
            problem += ", but the sites must approve a change of sites between exact results"
    if session is not None and session.waiting - refusals.keys():
        problem += "; a slow site needs a larger deadline_seconds"
    return _Failure(problem, is_refusal=missing.keys() <= refusals.keys())


def _list_warnings(fed: Federation, stored: StoredQuery, cohort: tuple[str, ...]) -> list[str]:
    warnings = []
    if missing := {
        one.site: one.reason or one.verdict for one in fed.queries.asked(stored.id) if one.site not in cohort
    }:
        warnings.append(f"the results do not include {format_reasons(missing)}")
    return warnings
