"""Analyses resume after SIGKILL of the server or of a site, and still equal the pooled analysis."""

from __future__ import annotations

import json

import pytest
from analysis_federation import LINEAR, LOGISTIC, add_table, assert_pooled, make_query
from foedus.client_sdk.storage.home import SiteHome

pytestmark = [pytest.mark.faults, pytest.mark.slow]

SITES = [f"site-{place}" for place in range(3)]
QUERY_SECONDS = 240  # a query runs dozens of secure aggregation sessions
QUERY = make_query(LINEAR, LOGISTIC, min_sites=len(SITES))


@pytest.fixture(scope="module")
def sweep(new_sweep):
    sweep = new_sweep()
    for place, site in enumerate(SITES):
        sweep.trial.add(site, start=False)
        add_table(SiteHome(sweep.trial.folder / site), place)
    sweep.fed.sign_roster()
    sweep.trial.start(*SITES)
    sweep.trial.connected(*SITES)
    return sweep


def run_until_killed(sweep, step, query=QUERY):
    """Each sum of an analysis counts as a round in the names of steps."""
    sweep.kill_at(step)
    sweep.submit_query(query)
    sweep.wait_for_kill()


def resume(sweep):
    """Start the server, and return the latest query once it has ended."""
    sweep.start_server()
    client = sweep.fed.client
    sweep.trial.until(lambda: client.queries()[-1].finished, "the query ends", QUERY_SECONDS, poll_seconds=0.2)
    assert sweep.trial.execute("SELECT * FROM query_sums") == []
    return client.show_query(client.queries()[-1])


def assert_answered(shown):
    assert shown.state == "answered", (shown.reason, shown.sites)
    for result in shown.results.results:
        assert_pooled(result, range(len(SITES)))


@pytest.mark.parametrize(
    "step",
    [
        "beginning the steps of query",
        "recording UNMASK #3",
        "round 5: recording KEYS",
        "round 5: recording UNMASK",
        "round 5: recording UNMASK #3",
        "round 5: advancing query",
        "before answering query",
    ],
)
def test_the_server_is_killed(sweep, step):
    run_until_killed(sweep, step)
    assert_answered(shown := resume(sweep))
    asked = sweep.trial.execute("SELECT fields FROM events WHERE name = 'query_asked'")
    assert sum(shown.id in fields for (fields,) in asked) == 1  # no sum needed a second attempt


@pytest.mark.parametrize("step", ["closing SHARES", "recording ACK", "recording UNMASK"])
def test_a_site_is_killed_too(sweep, step):
    run_until_killed(sweep, f"round 5: {step}")
    sweep.fed.kill(SITES[1])
    sweep.trial.start(SITES[1])
    assert_answered(resume(sweep))


def test_a_site_is_killed_while_the_server_runs(sweep):
    client, id = sweep.fed.client, sweep.submit_query(make_query(*[LOGISTIC] * 10, min_sites=3))
    sweep.trial.until(lambda: sweep.trial.execute("SELECT 1 FROM query_sums"), "the first sum")
    sweep.fed.kill(SITES[2])
    sweep.trial.until(lambda: "waiting for site-2" in client.show_query(id).progress, "the server misses the site")
    sweep.trial.start(SITES[2])
    sweep.trial.until(lambda: client.show_query(id).finished, "the query ends", QUERY_SECONDS, poll_seconds=0.2)
    assert_answered(client.show_query(id))


def test_boosted_trees_resume_with_the_same_model(sweep):
    trees = {"method": "boosted-trees", "outcome": "stroke", "predictors": ["age", "sex", "pressure"], "num_trees": 5}
    query = make_query(trees, min_sites=len(SITES))
    (expected,) = sweep.fed.client.analyse(query).results
    run_until_killed(sweep, "round 15: advancing query", query=query)
    ((step_json,),) = sweep.trial.execute("SELECT step_json FROM queries WHERE state = 'running'")
    assert json.loads(step_json)["step"]["request"]["stage"] == "histograms"
    sweep.fed.kill(SITES[0])
    sweep.trial.start(SITES[0])
    assert expected.model_json
    assert resume(sweep).results.results == (expected,)


def test_noisy_analyses_resume_with_their_composed_epsilon(sweep):
    crosstab = {"method": "crosstab", "row": "sex", "column": "stroke"}
    query = make_query(crosstab, crosstab, crosstab, noise={"epsilon": 1.0}, min_sites=len(SITES))
    run_until_killed(sweep, "round 2: advancing query", query=query)
    results = resume(sweep).results
    assert not any(result.problem for result in results.results)
    assert 0.99 < results.epsilon <= 1.0


def test_a_replay_that_leads_to_another_step_gives_no_result(sweep):
    run_until_killed(sweep, "round 6: advancing query")
    sweep.trial.execute("""UPDATE queries SET step_json = replace(step_json, '"number":3', '"number":2')""")
    shown = resume(sweep)
    assert shown.state == "failed"
    assert "cannot be resumed" in shown.reason
