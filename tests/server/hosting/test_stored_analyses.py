"""The stored state of analyses through a schema upgrade, a move to PostgreSQL, a backup and a restore."""

from contextlib import closing

import numpy as np
import pytest
from analysis_federation import LINEAR, make_query
from foedus.core.clock import SystemClock
from foedus.extensions.analytics.analyses.results import Result, Results
from foedus.extensions.analytics.sessions import Total
from foedus.privacy.events import NoiselessRelease
from foedus.server.app import open_server
from foedus.server.config import ServerHome
from foedus.server.protection.session.queries import RECENT_QUERIES
from foedus.server.storage.database import Store, open_store
from foedus.server.storage.database.postgres import PostgresBackend
from foedus.server.storage.database.schema import QUERIES
from foedus.server.storage.database.sqlite import SQLiteBackend
from foedus.server.storage.queries import QueryRecords
from hosted_homes import init, server
from old_schemas import create_old_schema

pytestmark = pytest.mark.slow

COUNTERS = [-(2**62), 0, 2**62 + 1]
RESULTS = Results(name="q", results=(Result(method="linear", title="é\x00", model_json="{}"),), sites=("a", "b", "c"))
OLD_QUERY = '{"name": "q", "question": {"kind": "count", "column": "age"}}'


def store_analyses(queries):
    """Store a query that has reached its third step, and then finished ones. Return its id and the last one's."""
    stored = queries.begin_steps(queries.create(make_query(LINEAR)).id, "first")
    queries.open_attempt(stored.id, RESULTS.sites)
    stored = queries.advance(stored, Total(np.array(COUNTERS), 0.0, NoiselessRelease()), "second", RESULTS.sites)
    queries.advance(stored, "a site has refused", "third", RESULTS.sites)
    finished = [queries.save_results(queries.create(make_query(LINEAR)).id, RESULTS) for _ in range(RECENT_QUERIES)]
    return stored.id, finished[-1].id


def check_analyses(queries, running, finished):
    stored = queries.find(running)
    assert (stored.number, stored.step_json, stored.cohort) == (3, "third", RESULTS.sites)
    assert queries.find_sum(running, 1).counters_K.tolist() == COUNTERS
    assert queries.find_sum(running, 2) == "a site has refused"
    assert queries.find_results(finished) == RESULTS


@pytest.mark.parametrize("backend", ["sqlite", "postgres"])
def test_the_schema_upgrade_keeps_a_running_query(tmp_path, request, backend):
    url = request.getfixturevalue("database_url") if backend == "postgres" else None

    def connect():
        return PostgresBackend(url) if url else SQLiteBackend(tmp_path / "foedus.db")

    with create_old_schema(connect(), 30) as store, store.transaction("creating a query") as db:
        blank = {"reason": "", "created": 1.0, "answer_json": ""}
        db.insert(QUERIES, id="old", name="q", state="running", query_json=OLD_QUERY, attempt=1, **blank)
    with closing(Store(connect())) as store:
        queries = QueryRecords(store, SystemClock())
        old = queries.find("old")
        assert (old.work.round, old.attempt, old.step_json, old.cohort) == (1, 1, "", ())
        check_analyses(queries, *store_analyses(queries))


@pytest.mark.parametrize("backend", ["sqlite", "postgres"])
async def test_a_restore_keeps_results_and_deletes_unfinished_sums(tmp_path, request, backend):
    home = init(tmp_path / "home")
    with closing(open_store(home, home.read_config())) as store:
        running, finished = store_analyses(QueryRecords(store, SystemClock()))
    if backend == "postgres":
        rows = server("migrate", home.folder, "--database", request.getfixturevalue("database_url"))["rows"]
        assert (rows["query_sums"], rows["query_results"]) == (2, RECENT_QUERIES)
    with closing(open_store(home, home.read_config())) as store:
        check_analyses(QueryRecords(store, SystemClock()), running, finished)

    server("backup", tmp_path / "b.tar", home.folder)
    restored = ServerHome(tmp_path / "restored")
    assert server("restore", tmp_path / "b.tar", restored.folder)["failed_queries"] == [running]
    config = restored.read_config().model_copy(update={"listen": "127.0.0.1:0", "web": "127.0.0.1:0"})
    async with open_server(restored, config, SystemClock()) as started:
        queries = started.federation.queries
        assert queries.find_results(finished) == RESULTS
        assert (queries.find(running).state, queries.find(running).step_json) == ("failed", "")
        assert queries.store.query("SELECT * FROM query_sums") == []
