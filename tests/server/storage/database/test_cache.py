"""The table cache: cached records always equal the database's, and a round needs few statements."""

from contextlib import closing

import pytest
from foedus.core.clock import ManualClock
from foedus.protos.messages import Phase, Work
from foedus.server.storage.audit_log import append_event, read_head, verify_audit_log
from foedus.server.storage.database import Store, Upsert
from foedus.server.storage.database.cache import MAX_ENTRIES, TableCache
from foedus.server.storage.database.schema import METADATA, ROUNDS, RUNS
from foedus.server.storage.participations import ParticipationRecords
from foedus.server.storage.records import RunState, UpdateScore, Verdict
from foedus.server.storage.rounds import RoundRecords
from foedus.server.storage.runs import RunRecords
from plain_runs import plain_plan
from sqlalchemy import select, text

SITES, DIGEST, CLOCK = ["a", "b", "c"], "0" * 64, ManualClock()
WORK = Work("r", 1, Phase.TRAIN)


@pytest.fixture
def store(tmp_path):
    with closing(Store(tmp_path / "foedus.db")) as store:
        store.cache.enabled = True
        RunRecords(store, CLOCK).create(plain_plan(name="p", task="t", rounds=2, training={"steps": 1}), DIGEST, "r")
        yield store


def open_round(store):
    states = {"base_sha256": DIGEST, "base_optimizer_sha256": None, "base_aggregator_sha256": None}
    RoundRecords(store, CLOCK).open(
        "r", 1, available=SITES, cohort=SITES, target=3, quorum=1, protection="none", **states
    )


def read_records(store):
    runs, rounds, parts = RunRecords(store, CLOCK), RoundRecords(store, CLOCK), ParticipationRecords(store, CLOCK)
    return (
        [runs.find("r"), runs.all([RunState.RUNNING]), runs.recent(5), read_head(store)],
        [rounds.find("r", 1), rounds.last("r"), rounds.list_committed("r")],
        [(parts.find(WORK, site), parts.find_counted("r", site)) for site in SITES],
    )


def test_cached_records_follow_every_write(store):
    runs, rounds, parts = RunRecords(store, CLOCK), RoundRecords(store, CLOCK), ParticipationRecords(store, CLOCK)
    files = {"model_sha256": DIGEST, "optimizer_sha256": None, "aggregator_sha256": None}
    steps = [
        lambda: runs.move("r", RunState.RUNNING, allowed=[RunState.QUEUED]),
        lambda: open_round(store),
        lambda: parts.settle(WORK, "a", Verdict.ACCEPTED),
        lambda: parts.settle(WORK, "b", Verdict.REFUSED),
        lambda: open_round(store),  # a retry
        lambda: rounds.close("r", 1, {"c": "silent"}),
        lambda: rounds.commit("r", 1, metrics={}, scores={"a": UpdateScore(1, 1.0, None)}, memory=0.9, **files),
        lambda: rounds.finish_evaluation("r", 1, metrics={}, absent={}, best=(DIGEST, 1.0)),
    ]
    for step in steps:
        before = read_records(store)
        step()
        with store.snapshot() as uncached:
            assert before != read_records(store) == read_records(uncached)


def test_rollback_drops_values_read_inside_the_transaction(store):
    before = read_records(store)

    def fail():
        with store.transaction("failing") as db:
            db.execute("UPDATE runs SET reason = 'x'")
            append_event(db, 0.0, "lost", {})
            assert read_records(store) != before
            raise KeyError

    with pytest.raises(KeyError):
        fail()
    assert read_records(store) == before
    open_round(store)
    assert verify_audit_log(store) == read_head(store)


def test_settling_a_site_reads_nothing(store, monkeypatch):
    open_round(store)
    parts, statements, execute = ParticipationRecords(store, CLOCK), [], store.backend.execute
    parts.in_phase("r", 1, Phase.TRAIN)
    monkeypatch.setattr(store.backend, "execute", lambda sql, values: statements.append(sql) or execute(sql, values))
    for site in SITES:
        assert parts.find(WORK, site).verdict is Verdict.ASKED
        assert RoundRecords(store, CLOCK).find("r", 1).number == 1
        parts.settle(WORK, site, Verdict.ACCEPTED)
    assert [sql.split()[0] for sql in statements] == ["UPDATE", "INSERT"] * len(SITES)


@pytest.mark.parametrize(
    ("statement", "kept"),
    [
        (select(RUNS), True),
        (ROUNDS.update().values(state=select(RUNS.c.state).scalar_subquery()), True),
        (RUNS.update().values(reason="x"), False),
        (Upsert(RUNS, select(RUNS).where(RUNS.c.id == "r"), {"reason": "x"}), False),
        (text("UPDATE runs SET reason = 'x'"), False),
        ("UPDATE runs SET reason = 'x'", False),
    ],
)
def test_a_statement_drops_the_values_that_it_may_change(store, statement, kept):
    store.cache.put("runs", {"key": "old"})
    with store.transaction("writing") as db:
        db.execute(statement)
    assert store.cache.get("runs", "key", lambda: "new") == ("old" if kept else "new")


def test_cache_is_bounded():
    cache = TableCache()
    cache.enabled = True
    for key in range(MAX_ENTRIES + 1):
        cache.get("runs", key, lambda: "old")
    assert cache.get("runs", 0, lambda: "new") == "new"


def test_schema_has_no_indirect_writes():
    keys = [key for table in METADATA.sorted_tables for key in table.foreign_key_constraints]
    assert {(key.ondelete, key.onupdate) for key in keys} == {(None, None)}
