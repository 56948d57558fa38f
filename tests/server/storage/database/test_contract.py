"""The contract of a store, on SQLite and on PostgreSQL."""

import hashlib
import json
import math
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest
from foedus.client_sdk.storage.database import open_outbox_database
from foedus.core.clock import ManualClock
from foedus.errors import ConfigError, NotFound, RunStateError, StoreError
from foedus.privacy.lineage import UNPROTECTED, Lineage, read_lineage
from foedus.privacy.secrets import new_token, token_hash
from foedus.protos.messages import Phase, Work
from foedus.server.services.summaries import read_audit_page
from foedus.server.storage import audit_log
from foedus.server.storage.audit_log import append_event, verify_audit_log
from foedus.server.storage.database import Store, json_value, matching
from foedus.server.storage.database.schema import EVENTS, METADATA, ROUNDS
from foedus.server.storage.database.transfer import copy_tables, read_rows
from foedus.server.storage.participations import ParticipationRecords
from foedus.server.storage.records import Notice, RunState
from foedus.server.storage.registry import Registry, update_reputations
from foedus.server.storage.retries import RetryState, list_culprits, load_retry_state, save_retry_state
from foedus.server.storage.rounds import RoundRecords
from foedus.server.storage.runs import RunRecords
from loopback import plan
from old_schemas import create_old_schema
from sqlalchemy import Double, cast, select

SHA = "ab" * 32
BACK_ENDS = ["sqlite", "postgres"]
AWKWARD_TEXTS = ["", "a", "B", "a\0b", "a\x01", "a\x01\x02", "a-b", "a_a", "ab", "100% ? $1 '\\", "é", "\uffff", "😀"]


@pytest.fixture(params=BACK_ENDS)
def store(request):
    return request.getfixturevalue(f"{request.param}_store")


def log(store, *names, **fields):
    with store.transaction("logging") as db:
        for name in names:
            append_event(db, 1_800_000_000.1234567, name, fields)


def list_names(store):
    return [name for (name,) in store.query("SELECT name FROM events ORDER BY seq")]


def open_rounds(store, *numbers):
    clock = ManualClock()
    run, rounds = RunRecords(store, clock).create(plan(), SHA).id, RoundRecords(store, clock)
    bases = {"base_sha256": SHA, "base_optimizer_sha256": None, "base_aggregator_sha256": None}
    for number in numbers:
        rounds.open(run, number, available=[], cohort=[], target=1, quorum=1, protection="none", **bases)
    return run, rounds


UNUSUAL = {
    "run": 'NaN \\" Infinity\\',
    "actor": "operator:NaN",
    "epsilon": math.inf,
    "scores": [-math.inf, math.nan, 1.5],
}


def test_the_audit_log_holds_only_valid_json(store):
    log(store, "run_deleted", **UNUSUAL)
    ((text,),) = store.query(select(EVENTS.c.fields))
    assert json.loads(text, parse_constant=pytest.fail) == UNUSUAL | {"scores": [-math.inf, None, 1.5]}
    ((epsilon,),) = store.query(select(cast(json_value(EVENTS.c.fields, "epsilon"), Double)))
    assert epsilon in (math.inf, None)


def test_an_entry_with_infinity_can_be_queried_and_keeps_its_digest(store, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(audit_log, "dump_json", json.dumps)
        log(store, "run_deleted", **UNUSUAL)
    log(store, "run_created", run="next")
    found = store.query(select(json_value(EVENTS.c.fields, "run"), EVENTS.c.fields).order_by(EVENTS.c.seq))
    assert [run for run, _ in found] == [UNUSUAL["run"], "next"]
    assert '"epsilon":Infinity' in found[0][1]
    assert verify_audit_log(store)[0] == 2


def test_the_lineage_of_an_unprotected_run_is_valid_json():
    lineage = Lineage().extend("run", {"a": UNPROTECTED}, None)
    json.loads(lineage.to_json(), parse_constant=pytest.fail)
    assert read_lineage(lineage.to_json()) == lineage


@pytest.mark.parametrize("open_database", [Store, open_outbox_database])
def test_an_old_sqlite_is_refused_before_anything_is_written(tmp_path, monkeypatch, open_database):
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 36, 0))
    with pytest.raises(ConfigError, match=r"needs SQLite 3\.37"):
        open_database(tmp_path / "state.db")
    assert not list(tmp_path.iterdir())


def test_values_keep_their_type_and_precision(store):
    pairs = [(0, 0.1), (2**63 - 1, 1_800_000_000.1234567), (-(2**63), 5e-324), (True, -math.inf), (2, 3), (3, math.nan)]
    with store.transaction("storing") as db:
        db.executemany(
            "INSERT INTO members (role, name, state, request_pem, key_sha256, origin, rounds_judged, last_seen, "
            "signing_key) VALUES ('site', ?, ?, '', '', '', ?, ?, ?)",
            [(str(k), RunState.QUEUED, *pair, bytes(range(50 * k))) for k, pair in enumerate(pairs)],
        )
    rows = store.query("SELECT rounds_judged, last_seen, state, signing_key FROM members ORDER BY name")
    expected = [*pairs[:3], (1, -math.inf), (2, 3.0), (3, None)]
    assert repr([tuple(row) for row in rows]) == repr(
        [(*pair, "queued", bytes(range(50 * k))) for k, pair in enumerate(expected)]
    )
    (row,) = store.query("SELECT sum(rounds_judged), count(*), 1 < 2 FROM members WHERE name > '2'")
    assert repr(tuple(row)) == "(6, 3, 1)"
    with pytest.raises(OverflowError):
        store.query("SELECT ?", 2**63)


def test_rows_are_indexed_by_name_and_position(store):
    (row,) = store.query("SELECT ? AS b, ? AS a, '100% ?' AS literal, ? AS c", 2, 1, 3)
    assert (row["a"], row[0], row[-1], len(row)) == (1, 2, 3, 4)
    assert dict(row) == {"b": 2, "a": 1, "literal": "100% ?", "c": 3}


def test_a_cached_statement_cannot_capture_a_value(store):
    def find(name):
        return store.query(lambda: select(EVENTS.c.seq).where(EVENTS.c.name == name))

    log(store, "a", "b")
    for seq, name in enumerate("ab", 1):
        assert store.query(lambda: select(EVENTS.c.seq).where(matching(EVENTS, "name")), name=name)[0][0] == seq
    with pytest.raises(TypeError, match="uses a local variable"):
        find("a")


def test_any_text_is_stored_and_sorted_by_code_point(store):
    log(store, *AWKWARD_TEXTS)
    assert verify_audit_log(store)[0] == len(AWKWARD_TEXTS)
    assert [name for (name,) in store.query("SELECT name FROM events ORDER BY name")] == sorted(AWKWARD_TEXTS)
    for text in AWKWARD_TEXTS:
        assert store.query("SELECT count(*) FROM events WHERE name = ?", text)[0][0] == 1
        assert store.query("SELECT count(*) FROM events WHERE name < ?", text)[0][0] == sorted(AWKWARD_TEXTS).index(
            text
        )


def test_a_lone_surrogate_breaks_neither_a_round_nor_the_audit_log(store):
    run, rounds = open_rounds(store, 1)
    rounds.ask(Work(run, 1, Phase.TRAIN), ["a"])
    rounds.close(run, 1, {"a": "no file \udcff\0"})
    rounds.fail(run, 1, "\ud800")
    assert ParticipationRecords(store, ManualClock()).find(Work(run, 1, Phase.TRAIN), "a").reason == "no file \ufffd\0"
    assert verify_audit_log(store)[0] == 4


def test_json_queries_tolerate_any_text_in_the_document(store):
    state = RetryState(1.5, count=2, sites=("a", "b"), epsilons={"\0 \ud800 \\u0000 😀": 1.0})
    save_retry_state(store, 0.0, "run", 10, state)
    assert load_retry_state(store, "run", 10) == state
    assert (list_culprits(store, "run", 10), list_culprits(store, "run", 1)) == ([("a", "b")], [])

    run, rounds = open_rounds(store, 1, 2)
    with store.transaction("evaluating") as db:
        text = r'{"loss": 2.5e-07, "\ud83d\ude00": 1, "a\\u0000": 2}'
        db.update(ROUNDS, {"number": 2}, evaluation_metrics=text)
    assert rounds.list_losses(run) == [2.5e-7]
    assert RunRecords(store, ManualClock()).list_metrics(run) == ["a\\u0000", "loss", "😀"]


def test_grouped_queries_take_their_columns_from_the_right_row(store):
    run, rounds = open_rounds(store, 1, 2, 3)
    for number, clocks in ((3, {"a": 5}), (1, {"a": 9, "b": 1}), (2, {"a": 7, "b": 4})):
        rounds.ask_with_clocks(Work(run, number, Phase.TRAIN), clocks)
    latest = ParticipationRecords(store, ManualClock()).last_asked(Work(run, 1, Phase.TRAIN))
    assert latest == {"a": (3, 5), "b": (2, 4)}

    runs = RunRecords(store, ManualClock())
    for code, number in (("x", 3), ("x", 2), ("x", 2), ("y", 1), ("y", 0)):
        runs.add_notice(run, Notice(code, f"in {number}"), number)
    assert runs.list_notices(run) == [Notice("y", "in 0", "warning", 0, 1), Notice("x", "in 2", "warning", 2, 2)]


def test_a_rejection_rate_decays_to_zero_without_an_underflow_error(store):
    registry = Registry(store, ManualClock())
    registry.add("a", "site", key_sha256=SHA, expires=math.inf)
    with store.transaction("scoring") as db:
        for rejected in (True, *[False] * 120):
            update_reputations(db, {"a": rejected}, 0.001)
    assert registry.get_reputation("a").rejection_rate == 0
    registry.add("a", "site", key_sha256=SHA, expires=math.inf)
    assert registry.get_reputation("a").rounds_judged == 0


def test_ids_are_found_by_a_literal_prefix(store):
    runs = RunRecords(store, ManualClock())
    for id in ("abc1", "abd2"):
        runs.create(plan(), SHA, id)
    assert runs.find("abc").id == runs.find_listed("abc1").id == "abc1"
    for prefix in ("", "ab", "ABC", "a%1", "a_c", "abc\0", "abc12"):
        with pytest.raises(NotFound):
            runs.find(prefix)


def test_a_transaction_sees_its_own_changes(store):
    with store.transaction("writing") as db:
        db.executemany("INSERT INTO rosters VALUES (?, ?, NULL, NULL)", [(version, b"") for version in range(2500)])
        db.executemany("INSERT INTO rosters VALUES (?, ?, NULL, NULL)", [])
        assert db.execute("DELETE FROM rosters WHERE version >= ?", (3,)).rowcount == 2497
        assert db.execute("INSERT INTO rosters VALUES (1, ?, NULL, NULL) ON CONFLICT DO NOTHING", (b"",)).rowcount == 0
        db.execute("DELETE FROM rosters WHERE version = 0")
        assert store.query("SELECT count(*) FROM rosters")[0][0] == 2
        cursor = db.execute("SELECT version FROM rosters ORDER BY version")
        assert (cursor.fetchone()[0], [row[0] for row in cursor.fetchall()], cursor.fetchone()) == (1, [2], None)


@pytest.mark.parametrize(
    "statement",
    [
        "INSERT INTO nowhere VALUES (1)",
        "INSERT INTO events SELECT * FROM events",
        "INSERT INTO base_blobs VALUES ('no such run', '')",
    ],
)
def test_a_failed_transaction_leaves_nothing(store, statement):
    def fail():
        with store.transaction("failing") as db:
            append_event(db, 0.0, "before", {})
            db.execute(statement)
            append_event(db, 0.0, "after", {})

    for _ in range(7):  # PostgreSQL's driver prepares a statement after five uses
        with pytest.raises(StoreError, match=r"^failing: ") as caught:
            fail()
        assert type(caught.value) is StoreError
        log(store, "kept")
    assert list_names(store) == ["kept"] * 7
    assert [seq for (seq,) in store.query("SELECT seq FROM events ORDER BY seq")] == list(range(1, 8))


def test_an_exception_or_a_nested_transaction_rolls_back(store):
    def fail(action):
        with store.transaction("outer") as db:
            append_event(db, 0.0, "never", {})
            store.query("SELECT 1")
            action()

    with pytest.raises(ZeroDivisionError):
        fail(lambda: 1 / 0)
    with pytest.raises(StoreError, match="within a transaction"):
        fail(lambda: log(store, "inner"))
    assert list_names(store) == []


def test_a_suppressed_error_never_loses_a_commit_silently(store):
    try:
        with store.transaction("writing") as db:
            append_event(db, 0.0, "a", {})
            with suppress(StoreError):
                store.query("SELECT * FROM nowhere")
        expected = ["a"]
    except StoreError:
        expected = []
    assert list_names(store) == expected


def test_a_snapshot_is_fixed_and_read_only(store):
    log(store, "a")
    with store.snapshot() as snapshot:
        log(store, "b")
        assert list_names(snapshot) == ["a"]
        with pytest.raises(StoreError, match=r"read-?only"):
            snapshot.query("DELETE FROM events")

    def read():
        with store.snapshot() as snapshot:
            return list_names(snapshot)

    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(read).result() == ["a", "b"]


def test_a_closed_store_refuses_work(store):
    store.close()
    store.close()
    with pytest.raises(StoreError):
        store.query("SELECT 1")
    with pytest.raises(StoreError):
        log(store, "a")


def test_operators_and_invitations_from_before_roles_become_administrators(connect):
    clock, secret = ManualClock(), new_token()
    with create_old_schema(connect(), 27) as store, store.transaction("an earlier release") as db:
        for role in ("site", "operator"):
            columns = "role, name, state, request_pem, key_sha256, origin"
            db.execute(f"INSERT INTO members ({columns}) VALUES (?, 'ada', 'active', '', '', '')", (role,))  # noqa: S608
        db.execute("INSERT INTO invitations VALUES (?, 'bob', 'operator', 1, 9e9, NULL)", (token_hash(secret),))
        digest = hashlib.sha256(f"{'0' * 64}\n1.5\noperator_added\n{{}}".encode()).hexdigest()
        db.execute("INSERT INTO events VALUES (1, 1.5, 'operator_added', '{}', ?)", (digest,))
    with closing(Store(connect())) as store:
        registry = Registry(store, clock)
        registry.redeem(secret, request_pem="", key_sha256="b", origin="")
        assert [member.operator_role for member in registry.members()] == ["", "administrator", "administrator"]
        registry.set_operator_role("bob", "viewer")
        for action in ("suspend", "revoke"):
            with pytest.raises(RunStateError, match="last active administrator"):
                registry.change("operator", "ada", action)
        with pytest.raises(RunStateError, match="last active administrator"):
            registry.set_operator_role("ada", "researcher")
        ada = registry.member("operator", "ada")
        assert (ada.state, ada.operator_role) == ("active", "administrator")
        assert verify_audit_log(store, digest)[0] == 3
        assert [one.actor for one in read_audit_page(store, 0, with_rounds=True).entries] == [
            "server",
            "operator:bob",
            "",
        ]


def test_tables_are_copied_in_both_directions(sqlite_store, postgres_store, tmp_path):
    def dump(store):
        return {table.name: [tuple(row) for row in read_rows(store, table)] for table in METADATA.sorted_tables}

    run, rounds = open_rounds(sqlite_store, 1)
    rounds.ask(Work(run, 1, Phase.TRAIN), [f"{text}/{k}" for text in AWKWARD_TEXTS for k in range(40)])
    rounds.close(run, 1, {}, noise_secret=bytes(range(32)))
    assert copy_tables(sqlite_store, postgres_store)["participations"] == 40 * len(AWKWARD_TEXTS)
    assert dump(postgres_store) == dump(sqlite_store)
    for store in (sqlite_store, postgres_store):
        log(store, "after the copy")
    with closing(Store(tmp_path / "copy.db")) as copy, postgres_store.snapshot() as snapshot:
        copy_tables(snapshot, copy)
        assert dump(copy) == dump(sqlite_store)
