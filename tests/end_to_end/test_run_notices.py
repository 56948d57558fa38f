"""Run notices and the choice of the best model, against a real server."""

import asyncio
import json
import sqlite3
from contextlib import closing

import pytest
from click.testing import CliRunner
from foedus.cli import root
from foedus.models.modelfile import write_model
from foedus.protos.messages import Evaluation, Phase, Work
from foedus.protos.v1 import operations_pb2
from foedus.protos.wire import site_message_to_pb
from foedus.server.notices import record_notice
from foedus.server.storage.records import Notice
from loopback import loopback, plan, toy_model, update_bytes
from old_schemas import SCRIPTS
from opt_outs import PLAIN_TOML


async def invoke(local, *words):
    environment = {"FOEDUS_OPERATOR": str(local.home.operator)}
    return await asyncio.to_thread(CliRunner().invoke, root, ["run", *map(str, words)], env=environment)


async def train(site, values):
    """Add 1 to every weight in each round, and report the next value as the new model's RMSE."""
    await site.connect()
    for value in values:
        await site.upload(await site.hear("assignment"), update_bytes(1.0))
        order = await site.hear("assignment")
        work = Work(order.work.run, order.work.round, Phase.EVALUATE)
        site.say(site_message_to_pb(Evaluation(work, order.model_sha256, 10, {"rmse": value})))


async def submit(local, rounds, **evaluation):
    return await local.submit(plan(rounds=rounds, cohort={"count": 1}, evaluation={"metric": "rmse", **evaluation}))


def find_best_round(local, shown):
    return local.model(shown.best_sha256).arrays()["w"][0]


@pytest.mark.parametrize(("target", "values"), [(None, [0.5, 0.05, 0.2]), (0.1, [0.5, 0.05])])
async def test_lowest_error_is_best_and_reaches_the_target(tmp_path, target, values):
    async with loopback(tmp_path) as local:
        run = await submit(local, 3, target=target)
        await train(local.site("a"), values)
        shown = await local.ended(run)
        assert (shown.round, find_best_round(local, shown)) == (len(values), 2)
        assert "lower is better" in (await invoke(local, "fetch", run, "best", tmp_path / "best")).output


async def test_unreported_metric_is_pointed_out_after_the_first_evaluation(tmp_path):
    async with loopback(tmp_path) as local:
        run, site = await submit(local, 2, metric="RMSE"), local.site("a")
        assert "no site reports" not in (await invoke(local, "show", run)).output
        await train(site, [0.5])
        await site.hear("assignment")
        assert "no site reports the metric 'RMSE'" in (await invoke(local, "show", run)).output
        assert "did you mean 'rmse'?" in (await invoke(local, "fetch", run, "best", tmp_path / "best")).exception.hint


async def test_misspelt_task_lists_what_sites_offer(tmp_path):
    async with loopback(tmp_path) as local:
        watch = aiter(local.operator().WatchRun(operations_pb2.RunRequest(run=await local.submit(plan(task="toys")))))
        await anext(watch)
        site = local.site("a")
        await site.connect()
        while (event := await anext(watch)).name != "task_not_offered":
            pass
        assert "1 connected site offers only 'toy'" in event.detail
        assert event.run.reason == event.detail


async def test_notices_survive_a_restart_and_are_shown_once_everywhere(tmp_path):
    write_model(tmp_path / "model", toy_model())
    (tmp_path / "plan.toml").write_text(
        PLAIN_TOML
        + 'name = "a"\ntask = "toy"\nrounds = 1\ntraining.steps = 1\nevaluation.metric = "wobble_loss"\nmodel = "model"'
    )
    async with loopback(tmp_path) as local:
        assert (await invoke(local, "submit", tmp_path / "plan.toml")).output.count(
            "warning: metric 'wobble_loss'"
        ) == 1
        run = local.fed.runs.all()[0].id
        for round in (2, 2, 5):
            record_notice(local.fed, run, Notice("sample", f"<b>{round}"), round)
    async with loopback(tmp_path) as local:
        await invoke(local, "stop", run, "--yes")
        for verb in ("show", "watch"):
            assert (await invoke(local, verb, run)).output.count("warning (round 2 and 1 more): <b>2") == 1
        expected = {"code": "sample", "level": "warning", "text": "<b>2", "round": 2, "num_rounds": 2}
        assert expected in json.loads((await invoke(local, "show", run, "--json")).stdout)["data"]["notices"]
        assert expected in json.loads((await invoke(local, "watch", run, "--json")).stdout)["notices"]
        await invoke(local, "report", run, tmp_path / "report.html")
        assert (tmp_path / "report.html").read_text().count("&lt;b&gt;2") == 1


def rewrite_as_schema_9(path):
    """Copy a database into schema 9 and remove the explicit goal, which that schema's server did not need."""
    source = path.rename(path.with_suffix(".new"))
    with closing(sqlite3.connect(path, isolation_level=None)) as db:
        db.executescript("".join(SCRIPTS[:9]) + "PRAGMA user_version = 9;")
        db.execute("ATTACH ? AS new", (str(source),))
        for (table,) in db.execute("SELECT name FROM main.sqlite_master WHERE type = 'table'").fetchall():
            columns = ", ".join(f'"{row[1]}"' for row in db.execute(f"PRAGMA main.table_info({table})"))
            db.execute(f"INSERT INTO main.{table} SELECT {columns} FROM new.{table}")  # noqa: S608
        db.execute("UPDATE main.runs SET plan_json = json_set(plan_json, '$.evaluation.goal', NULL)")


@pytest.mark.sample("None-before0-finished-3-reset to that of round 3")
@pytest.mark.parametrize(
    ("target", "before", "state", "best", "text"),
    [
        (None, [0.5, 0.3, 0.2], "finished", 3, "reset to that of round 3"),
        (None, [0.5, 0.1, 0.2], "finished", 3, "round 2 was better"),
        (None, [0.5, 0.2], "stopped", 2, "reset to that of round 2"),
        (0.1, [0.5], "finished", 1, "without reaching its target"),
    ],
)
async def test_runs_that_maximised_an_error_are_corrected_on_upgrade(tmp_path, target, before, state, best, text):
    async with loopback(tmp_path) as local:
        run, site = await submit(local, 3, goal="max", target=target), local.site("a")
        await train(site, before)
        await (site.hear("assignment") if state == "stopped" else local.ended(run))
        stored = await local.show(run)
    rewrite_as_schema_9(local.home.database)
    for _ in range(2):  # the second start must change nothing
        async with loopback(tmp_path) as local:
            shown = await local.show(run)
            assert shown.state == state
            assert (find_best_round(local, stored), find_best_round(local, shown)) == (1, best)
            assert sum(text in notice.text for notice in shown.notices) == 1
