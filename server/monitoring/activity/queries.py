"""Bounded summaries of a run's history. They can scan a whole run, so call them in a thread on a read-only store."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from itertools import groupby
from operator import itemgetter

from ....core.output import rank_metrics
from ....plan import Plan
from ....protos.assignments import PHASES
from ....protos.messages import Phase
from ....protos.v1 import operations_pb2 as pb
from ...storage.audit_log import GENESIS
from ...storage.database import Row, Store
from ...storage.privacy_reports import list_latest_work, load_reports
from ...storage.records import EXCLUDED, Run
from .shares import count_rounds

MAX_POINTS = 2000
MAX_CURVES = 6  # with names of 128 characters, the reply stays below the message size limit
MAX_ROUNDS = 50  # per request for the sites' work
MAX_ENTRIES = 100
MAX_FIELDS_LENGTH = 2000  # characters of an audit entry
# The audit entries that every round writes. One that names suspects is not routine.
ROUTINE = (
    "committee_job_finished",
    "committee_stage_opened",
    "models_called",
    "round_closed",
    "round_committed",
    "round_evaluated",
    "round_opened",
    "round_uploads_fixed",
    "sites_ready",
    "work_accepted",
)

_PARTICIPATION = "p.site, p.phase, p.verdict, p.code, p.reason, p.num_examples, p.weight, p.score"


def read_curves(store: Store, run: str, metric: str, *, with_range: bool) -> pb.Curves:
    """Return a run's curves, with ``metric`` first. See ``Curves`` in ``operations.proto``."""
    ((last,),) = store.query("SELECT coalesce(max(number), 0) FROM rounds WHERE run = ?", run)
    stride = max(1, -(-last // MAX_POINTS))
    # Each point is the last evaluated round of its stride, or else the last round.
    rounds = store.query(
        "SELECT number, started, finished, training_metrics, evaluation_metrics, pooled, "
        "CASE WHEN account <> '' THEN CAST(json_extract(account, '$.epsilon') AS DOUBLE PRECISION) END AS epsilon "
        "FROM rounds WHERE run = ?1 AND number IN (SELECT coalesce(max(number) FILTER "
        "(WHERE evaluation_metrics <> '{}'), max(number)) FROM rounds WHERE run = ?1 GROUP BY (number - 1) / ?2) "
        "ORDER BY number",
        run,
        stride,
    )
    training, evaluation = ([json.loads(row[key]) for row in rounds] for key in (3, 4))
    latest = [one for results in (training, evaluation) for one in list(filter(None, results))[-1:]]
    names = rank_metrics({name for results in latest for name in results}, metric)
    shown, numbers = names[:MAX_CURVES], ", ".join(str(row["number"]) for row in rounds) or "NULL"
    ranges = _read_ranges(store, run, numbers, names[0]) if names and with_range else {}
    traffic = _sum_traffic(store, run, "round", f"AND round IN ({numbers})")
    points = [
        pb.CurvePoint(
            round=row["number"],
            started_unix_seconds=row["started"],
            finished_unix_seconds=row["finished"],
            training_metrics=_select(trained, shown),
            evaluation_metrics=_select(evaluated, shown),
            standard_errors=_select(_read_errors(row["pooled"]), shown),
            epsilon=row["epsilon"],
            traffic=traffic.get(row["number"]),
            **ranges.get(row["number"], {}),
        )
        for row, trained, evaluated in zip(rounds, training, evaluation, strict=True)
    ]
    pooled = next((row["pooled"] for row in reversed(rounds) if row["evaluation_metrics"] != "{}"), "")
    return pb.Curves(
        points=points, stride=stride, metrics=names, account_json=_read_account(store, run), pooled_json=pooled
    )


def read_summary(store: Store, run: Run) -> pb.Run:
    """Return a run's summary. See ``SummariseRuns`` in ``operations.proto``."""
    best, reports = run.best_value, load_reports(store, run.id)
    if best is None:  # a gossip run has no best model
        ((lowest, highest),) = store.query(
            "SELECT min(CAST(m.value AS DOUBLE PRECISION)), max(CAST(m.value AS DOUBLE PRECISION)) "
            "FROM rounds, json_each(evaluation_metrics) AS m WHERE run = ? AND m.key = ?",
            run.id,
            run.plan.evaluation.metric,
        )
        best = highest if run.plan.evaluation.larger_is_better else lowest
    plan_json = run.plan_json if run.retired else run.plan.model_dump_json()
    summary = pb.Run(id=run.id, plan_json=plan_json, best_value=best, privacy_reports=reports)
    for site, phase, verdict, number in list_latest_work(store, run.id) if reports else ():
        summary.rounds.add(number=number).participations.add(site=site, phase=PHASES[Phase(phase)], verdict=verdict)
    metric = run.plan.evaluation.metric
    for (pooled,) in store.query(
        "SELECT pooled FROM rounds, json_each(evaluation_metrics) AS m WHERE run = ? AND m.key = ? "
        "AND CAST(m.value AS DOUBLE PRECISION) = ? ORDER BY number DESC LIMIT 1",
        run.id,
        metric,
        best,
    ):
        if errors := _select(_read_errors(pooled), [metric]):
            summary.rounds.add(evaluation_metrics={metric: best}, pooled_json=json.dumps({"standard_errors": errors}))
    summary.rounds.add(account_json=_read_account(store, run.id))
    return summary


def read_site_totals(store: Store, run: str, plan: Plan, statuses: Mapping[str, str]) -> list[pb.SiteTotals]:
    """Return the totals of each site that has a status, an assignment or traffic in a run, by name."""
    rows = store.query(
        f"SELECT {_PARTICIPATION}, count, latest FROM (SELECT site, phase, count(*) AS count, max(round) AS latest "  # noqa: S608
        "FROM participations WHERE run = ?1 GROUP BY site, phase, verdict, code = ?2) AS tally JOIN participations p "
        "ON (p.run, p.round, p.phase, p.site) = (?1, latest, tally.phase, tally.site) ORDER BY p.site, latest, p.phase",
        run,
        EXCLUDED,
    )
    tallies = {
        site: [pb.Tally(count=row["count"], latest_round=row["latest"], latest=_to_pb(row)) for row in group]
        for site, group in groupby(rows, itemgetter("site"))
    }
    traffic = _sum_traffic(store, run, "site")
    num_rounds, counted = count_rounds(store, run, plan)
    return [
        pb.SiteTotals(
            site=site,
            tallies=tallies.get(site),
            traffic=traffic.get(site),
            status=statuses.get(site, ""),
            num_counted=counted.get(site, 0),
            num_rounds=num_rounds,
        )
        for site in sorted(map(str, {*statuses, *tallies, *traffic}))
    ]


def read_site_work(
    store: Store, run: str, first: int, last: int, *, scores_only: bool, metrics: Sequence[str] = ()
) -> list[pb.SiteWork]:
    """Return the participations of rounds ``first`` to ``last`` with their activities and these ``metrics``."""
    rows = store.query(
        f"SELECT p.round, {_PARTICIPATION}, CASE WHEN ?5 = 1 THEN p.metrics END AS metrics, "  # noqa: S608
        "CASE WHEN ?4 = 0 THEN (SELECT activities FROM timelines t WHERE "
        "(t.run, t.round, t.phase, t.site) = (p.run, p.round, p.phase, p.site)) END AS activities "
        "FROM participations p WHERE run = ?1 AND round BETWEEN ?2 AND ?3 AND (phase = 'train' OR ?4 = 0) "
        "ORDER BY round, site, phase",
        run,
        first,
        last,
        scores_only,
        bool(metrics),
    )
    return [
        pb.SiteWork(
            round=row["round"],
            participation=_to_pb(row, _select(json.loads(row["metrics"] or "{}"), metrics)),
            activities=parse_activities(row["activities"]),
        )
        for row in rows
    ]


def parse_activities(text: str | None) -> list[pb.Activity]:
    """Convert the column ``timelines.activities``."""
    return [
        pb.Activity(kind=kind, started_unix_seconds=started, ended_unix_seconds=ended)
        for kind, started, ended in (json.loads(text) if text else ())
    ]


def read_audit_page(store: Store, before: int, *, with_rounds: bool) -> pb.AuditPage:
    """Return the newest audit entries before the number ``before``, or before the end if it is 0."""
    head, digest = next(iter(store.query("SELECT seq, digest FROM events ORDER BY seq DESC LIMIT 1")), (0, GENESIS))
    rows = store.query(
        "SELECT seq, unix_seconds, name, substr(fields, 1, CAST(?1 AS INTEGER)), length(fields) > ?1, digest, "  # noqa: S608
        "coalesce(json_extract(fields, '$.actor'), '') "
        f"FROM events WHERE seq < ?2 AND (?5 = 1 OR name NOT IN {ROUTINE} OR "
        "replace(fields, ?4, '') <> fields) ORDER BY seq DESC LIMIT ?3",
        MAX_FIELDS_LENGTH,
        min(before or head + 1, head + 1),
        MAX_ENTRIES + 1,
        '"suspects":["',
        with_rounds,
    )
    entries = [
        pb.AuditEntry(
            number=seq, unix_seconds=time, name=name, fields_json=text, truncated=bool(cut), sha256=sha256, actor=actor
        )
        for seq, time, name, text, cut, sha256, actor in rows[:MAX_ENTRIES]
    ]
    more = entries[-1].number if len(rows) > MAX_ENTRIES else 0
    return pb.AuditPage(entries=entries, next=more, head=head, head_sha256=digest)


def _read_account(store: Store, run: str) -> str:
    rows = store.query("SELECT account FROM rounds WHERE run = ? AND account <> '' ORDER BY number DESC LIMIT 1", run)
    return str(rows[0][0]) if rows else ""


def read_bounds(store: Store, run: Run) -> dict[str, tuple[float, float]]:
    """Return the widest bounds of each noisy metric, as the plan states them or the sites have chosen them."""
    privacy = run.plan.evaluation.privacy
    bounds = dict(privacy.bounds) if privacy else {}
    sql = "SELECT DISTINCT privacy_json FROM participations WHERE run = ? AND privacy_json <> ''"
    for (text,) in store.query(sql, run.id):
        for name, (low, high) in json.loads(text)["bounds"].items():
            lowest, highest = bounds.get(name, (low, high))
            bounds[name] = min(low, lowest), max(high, highest)
    return bounds


def _read_errors(pooled: str) -> dict[str, float]:
    return dict((json.loads(pooled or "null") or {}).get("standard_errors", {}))


def _read_ranges(store: Store, run: str, numbers: str, metric: str) -> dict[int, dict[str, float]]:
    rows = store.query(
        "SELECT round, min(CAST(m.value AS DOUBLE PRECISION)), max(CAST(m.value AS DOUBLE PRECISION)) "  # noqa: S608
        f"FROM participations, json_each(metrics) AS m WHERE run = ? AND round IN ({numbers}) "
        "AND phase = 'evaluate' AND verdict = 'accepted' AND privacy_json = '' AND m.key = ? GROUP BY round",
        run,
        metric,
    )
    return {number: {"lowest": lowest, "highest": highest} for number, lowest, highest in rows}


def _sum_traffic(store: Store, run: str, key: str, condition: str = "") -> dict[int | str, pb.Traffic]:
    sql = f"SELECT {key}, sum(download_bytes), sum(upload_bytes) FROM traffic WHERE run = ? {condition} GROUP BY {key}"  # noqa: S608
    return {row[0]: pb.Traffic(download_bytes=row[1], upload_bytes=row[2]) for row in store.query(sql, run)}


def _select(metrics: Mapping[str, float], names: Iterable[str]) -> dict[str, float]:
    return {name: metrics[name] for name in names if name in metrics}


def _to_pb(row: Row, metrics: Mapping[str, float] | None = None) -> pb.Participation:
    return pb.Participation(
        site=row["site"],
        phase=PHASES[Phase(row["phase"])],
        verdict=row["verdict"],
        code=row["code"],
        reason=row["reason"],
        num_examples=row["num_examples"],
        metrics=metrics,
        weight=row["weight"],
        score=row["score"],
    )
