"""The contents of the dashboard's views, read from a real server without a browser."""

from __future__ import annotations

import html
import json
import re

import numpy as np
import pytest
from dashboards import TABS, open_dashboard
from foedus.core.clock import ManualClock
from foedus.core.notice import Notice
from foedus.core.output import format_time
from foedus.models.layout import infer_layout
from foedus.models.modelfile import Model
from foedus.protos.v1 import operations_pb2 as pb
from foedus.researcher.dashboard.source import Cache
from foedus.server.storage.run_sites import RunSite, SiteStatus
from histories import START, store_run
from loopback import loopback, plan, update_bytes
from real_sites import TASK, enrolled, serving


def read_charts(page):
    charts = (json.loads(html.unescape(text)) for text in re.findall('data-chart="(.*?)"', page))
    return {chart["label"]: {one["label"]: one["values"] for one in chart["series"]} for chart in charts}


async def test_views_of_a_stored_run(tmp_path):
    async with loopback(tmp_path) as local, open_dashboard(local.home.operator) as dashboard:
        run = store_run(local, 3, ["a", "b", "eve"])
        overview = await dashboard.read(f"runs/{run}/overview?round=2")
        assert re.search("Timeline of round 2 .* a refused .* 1.0 s 5.0 s 2.0 s – b done No times reported", overview)
        assert "eve not used" in overview
        assert read_charts(await dashboard.view(f"runs/{run}/overview"))["auc"] == {
            "Evaluation": [0.01, 0.02, 0.03],
            "Lowest site": [0.01, 0.02, 0.03],
            "Highest site": [0.03, 0.04, 0.05],
        }
        updates = await dashboard.read(f"runs/{run}/updates")
        assert "a 67% 3 2 0 0 1 7 b 100% 3 3 0 0 0 7 eve 0% 3 0 3 0 0 7" in updates
        assert updates.endswith("a train refused 1 2 not today SiteVeto")  # and not eve's exclusions
        assert "Downloaded by sites 18 kB Uploaded by sites 9 kB" in await dashboard.read(f"runs/{run}/traffic")
        other = store_run(local, 2, ["a"], timed=False)
        assert "No traffic has been recorded" in await dashboard.read(f"runs/{other}/traffic")
        compared = read_charts(await dashboard.view("runs"))["auc"]
        assert compared == {f"toy ({other[:6]})": [0.01, 0.02, None], f"toy ({run[:6]})": [0.01, 0.02, 0.03]}
        store_run(local, 0, [], wanted=plan(evaluation={"metric": "mae"}))
        assert read_charts(await dashboard.view("runs")) == {"auc": compared}
        assert f"Run finished run {other}" in await dashboard.read("audit")
        for query in ("round=-1", "round=" + "9" * 5000, "round=%C2%B2", "round=99999999999", "page=7&before=x"):
            for route in ("runs", "audit", f"runs/{run}/overview", f"runs/{run}/updates"):
                await dashboard.view(f"{route}?{query}")


@pytest.mark.parametrize("has_errors", [True, False], ids=["stored with errors", "stored without errors"])
async def test_noise_is_marked_in_a_run_without_intervals(tmp_path, has_errors):
    async with loopback(tmp_path) as local, open_dashboard(local.home.operator) as dashboard:
        run = store_run(local, 2, ["a", "b"], metric="loss")
        pooled = {"metrics": [], "private_sites": ["a", "b"]}
        with local.fed.runs.store.transaction("a test") as db:
            db.execute(
                "UPDATE participations SET metrics = ?, privacy_json = ? WHERE phase = 'evaluate'",
                ('{"loss": -65.0}', '{"bounds": {"loss": [0, 4]}}'),
            )
            for number, value, error in ((1, 1.25, 0.5), (2, 0.01, 0.25)):
                errors = {"standard_errors": {"loss": error}} if has_errors else {}
                db.execute(
                    "UPDATE rounds SET evaluation_metrics = ?, pooled = ? WHERE number = ?",
                    (json.dumps({"loss": value}), json.dumps(pooled | errors), number),
                )
        band = {"95% low": [0.27, 0], "95% high": [2.23, 0.5]} if has_errors else {}
        for tab in ("overview", "learning"):
            chart = read_charts(await dashboard.view(f"runs/{run}/{tab}"))["loss"]
            assert chart == {"Evaluation (noisy)": [1.25, 0.01], "Training": [1, 0.5], **band}
        tile = f"Result: loss 0.01{' (0.00 to 0.50)' * has_errors} Round 2, noisy"
        assert tile in await dashboard.read(f"runs/{run}/overview")


@pytest.mark.parametrize(
    ("reason", "state"),
    [
        ("waiting for a, st-b (approval pending); on hold because of c (study declined)", "on hold"),
        ("waiting for a, st-b (approval pending)", "waiting for a, st-b"),
        ("on hold because of c (study declined: waiting for a (lawyer)); to go on without c, use 'x'", "on hold"),
        ("on hold because of committee candidates c (has withdrawn from the study) in round 2", "on hold"),
        ("the committee needs 4 candidates, and 3 can serve: start west (not connected)", "waiting for west"),
        ("waiting for a, b to reconnect, for up to 60 s", "waiting for a, b"),
        ("waiting for 4 sites with task 'toy', 2 connected", "waiting"),
    ],
)
async def test_a_waiting_run_says_for_whom_and_since_when(tmp_path, reason, state):
    async with loopback(tmp_path) as local, open_dashboard(local.home.operator) as dashboard:
        run = store_run(local, 2, ["a"])
        with local.fed.runs.store.transaction("a test") as db:
            db.execute("UPDATE runs SET state = 'running', reason = ?, created = 1", (reason,))
        for route in ("runs", f"runs/{run}/overview"):
            badge = re.search('<span class="badge warn long">(.*?)<', await dashboard.view(route))[1]
            assert badge == f"{state}, no progress since {format_time(START + 30)}"


async def test_the_verdict_and_the_tile_beside_it_have_one_final_loss(tmp_path):
    async with loopback(tmp_path) as local, open_dashboard(local.home.operator) as dashboard:
        run = store_run(local, 2, ["a", "b"], metric="loss")
        pooled = {"metrics": [], "performance": {"metrics": {"loss": {"value": 0.21, "low": 0.17, "high": 0.26}}}}
        with local.fed.runs.store.transaction("a test") as db:
            db.execute("UPDATE rounds SET evaluation_metrics = ? WHERE number = 1", (json.dumps({"loss": 0.7}),))
            values = json.dumps({"loss": 0.231}), json.dumps(pooled)
            db.execute("UPDATE rounds SET evaluation_metrics = ?, pooled = ? WHERE number = 2", values)
        overview = await dashboard.read(f"runs/{run}/overview")
    assert "→ 0.21 (0.17 to 0.26)" in overview
    assert "Result: loss 0.21 (0.17 to 0.26)" in overview
    assert "0.231" not in overview


async def test_a_private_run_that_has_yet_to_start_mentions_no_exact_metrics(tmp_path):
    async with loopback(tmp_path) as local, open_dashboard(local.home.operator) as dashboard:
        run = await local.submit(plan(privacy={"unit": "example", "target_epsilon": 8.0}, evaluation={"every": 1}))
        for tab in ("overview", "privacy"):
            text = await dashboard.read(f"runs/{run}/{tab}")
            assert "DP-SGD with ε = 8" in text
            assert not re.search("exact (evaluation|metrics)|metrics are exact", text)


async def test_a_finished_run_opens_with_its_curves(tmp_path):
    async with loopback(tmp_path) as local, open_dashboard(local.home.operator) as dashboard:
        run = store_run(local, 1, ["a"])
        bins = [{"predicted": 0.5, "observed": {"value": 0.4, "low": 0.3, "high": 0.5}}]
        pooled = {"metrics": [], "performance": {"metrics": {}, "calibration": bins}}
        with local.fed.runs.store.transaction("a test") as db:
            db.execute("UPDATE rounds SET pooled = ?", (json.dumps(pooled),))
        assert re.search("ROC and calibration curves .* Rounds completed", await dashboard.read(f"runs/{run}/overview"))


async def test_weights_are_plotted_and_a_losing_site_is_named(tmp_path):
    async with loopback(tmp_path) as local, open_dashboard(local.home.operator) as dashboard:
        wanted = plan(aggregator={"name": "agreement", "f": 1}, cohort={"minimum": 3})
        run = store_run(local, 4, ["a", "b", "eve"], wanted=wanted)
        with local.fed.runs.store.transaction("a test") as db:
            db.execute("UPDATE participations SET weight = 0.4 WHERE score IS NOT NULL")
            db.execute("UPDATE participations SET weight = weight / 10 WHERE site = 'eve' AND round > 1")
            db.execute("UPDATE runs SET state = 'paused'")
        members = [RunSite(site, SiteStatus.MEMBER, 1) for site in ("a", "b", "eve", "spare")]
        local.fed.run_sites.save(run, members[:3], Notice("none", ""))
        assert "cohort.exclude in the next run" in await dashboard.read(f"runs/{run}/updates")  # the rule needs three
        local.fed.run_sites.save(run, members, Notice("none", ""))
        updates = await dashboard.read(f"runs/{run}/updates")
        assert f"foedus run amend {run} --remove-site eve'" in updates
        assert re.search("a 100% .*b 100% .*eve 10% ", updates)
        assert "eve had a low weight in 3 of 4 rounds" in await dashboard.view(f"runs/{run}/updates")


async def test_a_run_says_what_it_waits_for(tmp_path):
    async with loopback(tmp_path) as local, open_dashboard(local.home.operator) as dashboard:
        quick, slow = local.site("quick"), local.site("slow")
        await quick.connect()
        run = await local.submit(plan(cohort={"count": 2, "quorum": 1, "round_seconds": 3000}))
        assert re.search("Waiting for .* missing: slow", await dashboard.read("runs"))
        for tab in TABS:  # there is no round yet
            await dashboard.view(f"runs/{run}/{tab}")
        await slow.connect()
        await quick.upload(await quick.hear("assignment"), update_bytes(1))
        expected = "Round 1: waiting for slow (working). 1 of 2 updates received; the quorum of 1 is met. Time limit in"
        assert expected in await dashboard.read("runs")
        # The certificate is valid for a day, and may be less than a second old.
        assert re.search(r"slow connected now toy .* in (23 h 5\d|24 h 0) min", await dashboard.read("sites"))


async def test_slow_reads_are_repeated_only_after_a_change_and_a_rest():
    clock, reads = ManualClock(), []
    cache = Cache(clock.monotonic)

    async def read():
        clock.advance(1)
        reads.append(1)
        return len(reads)

    assert [await cache.get("key", revision, read) for revision in (1, 2)] == [1, 1]
    clock.advance(10)
    assert [await cache.get("key", revision, read) for revision in (1, 2)] == [1, 2]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"coordinator": "asynchronous", "buffer": {"size": 2}, "cohort": {"minimum": 3}}, "asynchronous rounds"),
        ({"privacy": {"unit": "site", "target_epsilon": 4}}, r"Privacy loss ε = (4|3\.9\d*) of 4"),
    ],
)
async def test_views_of_real_runs(tmp_path, changes, expected):
    async with loopback(tmp_path) as local, open_dashboard(local.home.operator) as dashboard:
        arrays = {"w": np.zeros(4, np.float32)}
        model = Model.of(infer_layout(arrays, {}), arrays)
        source = TASK.replace('"running": np.ones(2, np.float32), "seen": np.array([3])', "").replace(
            '"running": Role.BUFFER', ""
        )
        async with serving(local, *[await enrolled(local, name, source=source) for name in "abc"]):
            run = await local.submit(
                plan(**{"rounds": 4, "cohort": {"count": 3}, "evaluation": {"metric": "auc"}} | changes), model
            )
            while (await local.operator().ShowRun(pb.RunRequest(run=run))).state in ("queued", "running"):
                for tab in TABS:
                    await dashboard.view(f"runs/{run}/{tab}")
        assert re.search(f"finished.*{expected}", await dashboard.read(f"runs/{run}/overview"))
        if "privacy" in changes:
            accounts = [round.account["epsilon"] for round in (await local.show(run)).rounds]
            chart = read_charts(await dashboard.view(f"runs/{run}/privacy"))["Cumulative ε"]
            assert chart == {"Spent": pytest.approx(accounts), "Budget": [4] * 4}
