"""Analyses resume after SIGKILL of the server or of a site, and still equal the pooled analysis."""

from __future__ import annotations

import json
import sqlite3
import sys
from contextlib import closing, suppress
from pathlib import Path

import pytest
from analysis_federation import LINEAR, LOGISTIC, add_table, assert_pooled, make_query
from foedus.client_sdk.home import SiteHome
from foedus.errors import FoedusError
from foedus.protos.v1 import operations_pb2
from foedus.server.api.operator import ask

pytestmark = [pytest.mark.faults, pytest.mark.slow]

HERE = Path(__file__).parents[1]
SITES = [f"site-{place}" for place in range(3)]
MESSAGE = "recording a message of"
MESSAGES_PER_SUM = 5 * len(SITES) + 4  # five phases, of which four are closed
QUERY = make_query(LINEAR, LOGISTIC, min_sites=len(SITES))


class Sweep:
    """One federation for all cases. Its server dies as ordered once a query is created."""

    def __init__(self, trial):
        self.trial, self.fed, self.orders = trial, trial.fed, trial.folder / "orders"
        self.orders.mkdir()
        self.start_server()
        for place, site in enumerate(SITES):
            trial.add(site, start=False)
            add_table(SiteHome(trial.folder / site), place)
        self.fed.sign_roster()
        trial.start(*SITES)
        trial.connected(*SITES)

    def start_server(self):
        self.fed.start_server([sys.executable, str(HERE / "query_server.py"), str(self.orders)])

    def run_until_killed(self, *kill, query=QUERY):
        (self.orders / "kill").write_text(json.dumps(kill))
        request = operations_pb2.SubmitQueryRequest(query_json=query.model_dump_json())
        with suppress(FoedusError):  # it may die before it answers
            ask(self.fed.operator, lambda stub: stub.SubmitQuery(request))
        assert self.fed.processes["server"].wait(120) < 0

    def execute(self, sql):
        with closing(sqlite3.connect(self.trial.folder / "server/state/foedus.db")) as db, db:
            return db.execute(sql).fetchall()

    def resume(self):
        """Start the server, and return the latest query once it has ended."""
        self.start_server()
        client = self.fed.client
        self.trial.until(lambda: client.queries()[-1].finished, "the query ends")
        assert self.execute("SELECT * FROM query_sums") == []
        return client.show_query(client.queries()[-1])


@pytest.fixture(scope="module")
def sweep(tmp_path_factory, module_trial):
    return Sweep(module_trial(tmp_path_factory.mktemp("analyses")))


def assert_answered(shown):
    assert shown.state == "answered", (shown.reason, shown.sites)
    for result in shown.results.results:
        assert_pooled(result, range(len(SITES)))


@pytest.mark.parametrize(
    "kill",
    [
        ("beginning the steps", 0, "after"),
        ("advancing query", 0, "before"),
        ("advancing query", 4, "before"),
        ("advancing query", 4, "after"),
        (MESSAGE, 4 * MESSAGES_PER_SUM + 1, "after"),
        (MESSAGE, 4 * MESSAGES_PER_SUM + 17, "before"),
        ("answering query", 0, "before"),
    ],
)
def test_the_server_is_killed(sweep, kill):
    sweep.run_until_killed(*kill)
    assert_answered(shown := sweep.resume())
    asked = sweep.execute("SELECT fields FROM events WHERE name = 'query_asked'")
    assert sum(shown.id in fields for (fields,) in asked) == 1  # no sum needed a second attempt


@pytest.mark.parametrize("number", [8, 13, 17])  # among the masked vectors, acknowledgements and unmasking shares
def test_a_site_is_killed_too(sweep, number):
    sweep.run_until_killed(MESSAGE, 4 * MESSAGES_PER_SUM + number, "before")
    sweep.fed.kill(SITES[1])
    sweep.trial.start(SITES[1])
    assert_answered(sweep.resume())


def test_a_site_is_killed_while_the_server_runs(sweep):
    request = operations_pb2.SubmitQueryRequest(query_json=make_query(*[LOGISTIC] * 10, min_sites=3).model_dump_json())
    client, id = sweep.fed.client, ask(sweep.fed.operator, lambda stub: stub.SubmitQuery(request)).id
    sweep.trial.until(lambda: sweep.execute("SELECT 1 FROM query_sums"), "the first sum")
    sweep.fed.kill(SITES[2])
    sweep.trial.until(lambda: "waiting for site-2" in client.show_query(id).progress, "the server misses the site")
    sweep.trial.start(SITES[2])
    sweep.trial.until(lambda: client.show_query(id).finished, "the query ends")
    assert_answered(client.show_query(id))


def test_boosted_trees_resume_with_the_same_model(sweep):
    trees = {"method": "boosted-trees", "outcome": "stroke", "predictors": ["age", "sex", "pressure"], "num_trees": 5}
    query = make_query(trees, min_sites=len(SITES))
    (expected,) = sweep.fed.client.analyse(query).results
    sweep.run_until_killed("advancing query", 14, "after", query=query)
    ((step_json,),) = sweep.execute("SELECT step_json FROM queries WHERE state = 'running'")
    assert json.loads(step_json)["step"]["request"]["stage"] == "histograms"
    sweep.fed.kill(SITES[0])
    sweep.trial.start(SITES[0])
    assert expected.model_json
    assert sweep.resume().results.results == (expected,)


def test_noisy_analyses_resume_with_their_composed_epsilon(sweep):
    crosstab = {"method": "crosstab", "row": "sex", "column": "stroke"}
    query = make_query(crosstab, crosstab, crosstab, noise={"epsilon": 1.0}, min_sites=len(SITES))
    sweep.run_until_killed("advancing query", 1, "after", query=query)
    results = sweep.resume().results
    assert not any(result.problem for result in results.results)
    assert 0.99 < results.epsilon <= 1.0
    assert "assumes that no site colludes" in results.warnings[-1]


def test_a_replay_that_leads_to_another_step_gives_no_result(sweep):
    sweep.run_until_killed("advancing query", 5, "after")
    sweep.execute("""UPDATE queries SET step_json = replace(step_json, '"number":3', '"number":2')""")
    shown = sweep.resume()
    assert shown.state == "failed"
    assert "cannot be resumed" in shown.reason
