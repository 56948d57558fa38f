"""Analyses through a server and real sites: results, missing and refusing sites, roles and commands."""

from __future__ import annotations

import asyncio
import json
import time

import pytest
from analysis_federation import EXACT, LINEAR, LOGISTIC, analysis_trial, assert_pooled, make_query
from foedus.core.clock import ManualClock
from foedus.errors import AccessDenied, ConfigError, PolicyRefused, RunStateError
from foedus.extensions.analytics.analyses.results import Result, Results
from foedus.extensions.analytics.steps import run_analyses
from foedus.protos.v1 import operations_pb2
from foedus.server.api.queries import show_query
from foedus.server.services.access import TokenBucket
from foedus.server.storage.queries import QueryRecords
from loopback import typed
from real_sites import serving, start_site, stop_sites
from shell import Shell
from stub_calls import StubClient, analyse_query, read_results

ONLY_LINEAR = '[analytics]\nexact_methods = ["linear"]\n'
STUDY = """
name = "stroke"
analyses = [
    { method = "logistic", outcome = "stroke", predictors = ["age"] },
    { method = "linear", outcome = "pressure", predictors = ["age"] },
]
"""


def after_sum(monkeypatch, number, action):
    """Call ``action`` once the server has stored this sum, and before it asks for the next."""
    real = QueryRecords.advance

    def advance(self, stored, *values):
        advanced = real(self, stored, *values)
        if stored.number == number:
            action()
        return advanced

    monkeypatch.setattr(QueryRecords, "advance", advance)


async def wait_until(condition):
    while not condition():
        await asyncio.sleep(0.01)


async def test_three_sites_equal_the_pooled_analysis(tmp_path):
    async with analysis_trial(tmp_path) as trial, serving(trial.local, *trial.homes):
        results = await analyse_query(trial.local.operator(), make_query(LOGISTIC, LINEAR))
        store = trial.local.fed.queries.store
        assert store.query("SELECT * FROM query_sums") == store.query("SELECT * FROM secure_messages") == []
        events = [row["name"] for row in store.query("SELECT name FROM events WHERE name LIKE 'query%' ORDER BY seq")]
    for result in results.results:
        assert_pooled(result, range(3))
        assert dict(result.table("flow").rows)["People"] == 1690
    assert results.finished
    assert json.loads(results.query_json)["name"] == "stroke"
    assert (results.sites, results.epsilon) == (("site-0", "site-1", "site-2"), None)
    (warning,) = results.warnings
    assert "does not define 'pressure'" in warning
    assert events == ["query_created", "query_asked", *["query_accepted"] * 3, "query_answered"]


async def test_a_submitted_step_is_refused(tmp_path):
    async with analysis_trial(tmp_path, 1) as trial:
        with pytest.raises(ConfigError, match="only the server sets"):
            await typed(trial.submit(next(run_analyses(make_query(LINEAR)))))
        with pytest.raises(ConfigError, match="has analyses"):
            await asyncio.to_thread(StubClient(trial.local.operator()).query, make_query(LINEAR))
        assert trial.local.fed.queries.recent(1) == []


async def test_large_results_arrive_and_only_owners_get_the_model(tmp_path):
    result = Result(method="boosted-trees", title="trees", model_json="é" * (3 << 20))
    async with analysis_trial(tmp_path, 1) as trial:
        queries = trial.local.fed.queries
        id = queries.create(make_query(LINEAR), submitter="rita").id
        queries.save_results(id, Results(name="q", results=(result,), sites=()))
        for name, role in (("rita", "researcher"), ("ralf", "researcher"), ("vera", "viewer")):
            shown = await show_query(trial.local.enrol(name, role), id)
            (found,) = read_results(shown).results
            assert (found.model_json, bool(found.warnings)) == (
                (result.model_json, False) if name == "rita" else ("", True)
            )
            assert shown.answer_json == ""


async def test_the_submitter_cancels_a_waiting_query(tmp_path):
    async with analysis_trial(tmp_path) as trial:
        own, other = (trial.local.enrol(name, "researcher") for name in ("rita", "ralf"))
        text = make_query(LINEAR, min_sites=3).model_dump_json()
        id = (await own.SubmitQuery(operations_pb2.SubmitQueryRequest(query_json=text))).id
        await wait_until(lambda: trial.local.fed.queries.find(id).step_json)
        assert "waiting for site-0, site-1, site-2 (not connected)" in (await show_query(own, id)).progress
        request = operations_pb2.QueryRequest(query=id)
        with pytest.raises(AccessDenied):
            await typed(other.CancelQuery(request))
        cancelled = await own.CancelQuery(request)
        assert (cancelled.state, cancelled.reason) == ("failed", "cancelled by rita")
        with pytest.raises(RunStateError):
            await typed(own.CancelQuery(request))


@pytest.mark.slow
async def test_an_interrupted_wait_says_that_the_query_continues(tmp_path):
    async with analysis_trial(tmp_path) as trial:
        lines = []
        query = make_query(LINEAR)
        waiting = asyncio.create_task(
            analyse_query(trial.local.operator(), query, note=lines.append, progress=lambda _: waiting.cancel())
        )
        with pytest.raises(asyncio.CancelledError):
            await waiting
        (stored,) = trial.local.fed.queries.recent(1)
    assert not stored.state.terminal
    assert f"'foedus analytics cancel {stored.id}'" in lines[-1]


@pytest.mark.slow
async def test_a_site_without_consent_is_named_once(tmp_path):
    policies = {1: "[analytics]\nexact_methods = []\n"}
    async with analysis_trial(tmp_path, policies=policies) as trial, serving(trial.local, *trial.homes):
        with pytest.raises(PolicyRefused, match="allow-exact logistic linear'") as caught:
            await analyse_query(trial.local.operator(), make_query(LOGISTIC, LINEAR))
    assert str(caught.value).count("site-1") == 1


@pytest.mark.slow
async def test_a_refusing_site_is_never_dropped_silently(tmp_path):
    async with analysis_trial(tmp_path, 4, policies={1: ONLY_LINEAR}) as trial, serving(trial.local, *trial.homes):
        stub = trial.local.operator()
        with pytest.raises(PolicyRefused, match=r"lacks site-1 \(SiteVeto: .*set min_sites = 3, but the sites"):
            await analyse_query(stub, make_query(LOGISTIC))
        results = await analyse_query(stub, make_query(LOGISTIC, min_sites=3))
    assert_pooled(results.results[0], (0, 2, 3))
    assert results.sites == ("site-0", "site-2", "site-3")
    assert "do not include site-1 (" in results.warnings[0]


@pytest.mark.slow
async def test_a_refusal_fails_only_its_own_analysis(tmp_path):
    async with analysis_trial(tmp_path, 4, policies={1: ONLY_LINEAR}) as trial, serving(trial.local, *trial.homes):
        results = await analyse_query(trial.local.operator(), make_query(LOGISTIC, LINEAR, LOGISTIC, LINEAR))
    for refused, answered in zip(results.results[::2], results.results[1::2], strict=True):
        assert "lacks site-1 (SiteVeto" in refused.problem
        assert_pooled(answered, range(4))


@pytest.mark.slow
async def test_later_sums_never_go_without_a_site_of_the_first(tmp_path):
    """Four sites would satisfy the query, but the difference of two sums would be the fifth site's data."""
    async with analysis_trial(tmp_path, 5, policies={4: ONLY_LINEAR}) as trial, serving(trial.local, *trial.homes):
        results = await analyse_query(trial.local.operator(), make_query(LINEAR, LOGISTIC, min_sites=4))
        queries = trial.local.fed.queries
        stored = queries.recent(1)[0]
    assert_pooled(results.results[0], range(5))
    assert "lacks site-4" in results.results[1].problem
    assert stored.number == 4  # three sums of the linear regression, and one that was refused


@pytest.mark.slow
async def test_a_noisy_subgroup_has_a_flow_within_its_epsilon(tmp_path):
    analysis = {"method": "crosstab", "row": "sex", "column": "stroke", "where": "age >= 65"}
    policies = {0: '[data.tables.t.options]\nwhere = ["age >= 50"]\n'}
    async with analysis_trial(tmp_path, policies=policies) as trial, serving(trial.local, *trial.homes):
        results = await analyse_query(trial.local.operator(), make_query(analysis, noise={"epsilon": 1}))
    flow = results.results[0].table("flow").frame().set_index("stage")
    assert 0.99 < results.epsilon <= 1
    assert flow["count"]["Sites with a filter"] == 1
    assert abs(flow["count"]["People"] - 1690) < 3 * flow.margin["People"] < 400


@pytest.mark.slow
@pytest.mark.parametrize("returns", [True, False])
async def test_a_site_that_is_lost_in_mid_analysis(tmp_path, monkeypatch, returns):
    clock = ManualClock(time.time())
    async with analysis_trial(tmp_path, 4, clock=clock) as trial, serving(trial.local, *trial.homes[:3]):
        fed, site = trial.local.fed, start_site(trial.homes[3])
        after_sum(monkeypatch, 5, site.cancel)
        id = await trial.submit(make_query(LINEAR, LOGISTIC, LINEAR, min_sites=4, deadline_seconds=5))
        await asyncio.gather(site, return_exceptions=True)
        await trial.time_out(id, {"site-3"})
        await wait_until(lambda: fed.collector.find(fed.queries.find(id).work) is None)
        if returns:
            site = start_site(trial.homes[3])
        else:
            clock.advance(6)
        results = read_results(await trial.ended(id))
        await stop_sites(site)
    assert_pooled(results.results[0], range(4))
    for result in results.results[1:]:
        if returns:
            assert_pooled(result, range(4))
        else:
            assert "lacks site-3 (not connected)" in result.problem


@pytest.mark.slow
async def test_the_steps_do_not_wait_for_the_rate_limit(tmp_path, monkeypatch):
    levels, real = [], TokenBucket.take

    def take(self, now, *patience):
        levels.append(self.level)
        return real(self, now, *patience)

    monkeypatch.setattr(TokenBucket, "take", take)
    clock, limits = ManualClock(time.time()), {"burst": 25}  # the clock stands still, so no bucket refills
    async with analysis_trial(tmp_path, clock=clock, limits=limits) as trial, serving(trial.local, *trial.homes):
        results = await analyse_query(trial.local.operator(), make_query(LOGISTIC, LINEAR))
    assert not any(result.problem for result in results.results)
    assert len(levels) > 3 * 25
    assert min(levels) >= 1


@pytest.mark.slow
async def test_the_commands_print_results_and_write_reports(tmp_path):
    (tmp_path / "study.toml").write_text(STUDY)
    async with analysis_trial(tmp_path) as trial, serving(trial.local, *trial.homes):
        shell = Shell(tmp_path, trial.local.home.operator)
        out, _ = await shell.run("analytics", "run", "study.toml", "--report", "first")
        assert "Odds ratio" in out
        (listed,) = await shell.json("analytics", "ls")
        shown = await shell.json("analytics", "show", listed["id"], "--report", "second")
        assert shown["query"]["min_sites"] == 3
        assert [result["method"] for result in shown["results"]["results"]] == ["logistic", "linear"]
        assert (tmp_path / shown["report"]).read_text() == (tmp_path / "first" / "report.html").read_text()
        await shell.refused(2, "RunStateError", "analytics", "cancel", listed["id"])

        policy = trial.homes[0].policy
        policy.write_text(policy.read_text().replace(EXACT, ONLY_LINEAR))
        out, _ = await shell.run("analytics", "run", "study.toml", "--json", code=1)
        refused, answered = json.loads(out)["data"]["results"]["results"]
        assert "site-0" in refused["problem"]
        assert answered["tables"]
