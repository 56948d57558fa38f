"""The dashboard and the report in headless Chromium."""

from __future__ import annotations

import asyncio
import re
from urllib.parse import quote

import pytest
from browser import open_page
from dashboards import TABS, open_dashboard
from foedus.protos.messages import Hello, TaskOffer
from foedus.protos.v1 import session_pb2
from foedus.researcher.dashboard.pages.report import render
from foedus.server.sessions import LiveSession
from foedus.server.storage.audit_log import append_event
from foedus.server.storage.records import Notice
from histories import store_run
from loopback import loopback, plan, update_bytes
from playwright.async_api import expect

pytestmark = pytest.mark.slow

MARKUP = """"'></td></title></svg><img src=x onerror=alert(1)><script>alert(2)</script>{{7*7}}&amp;"""


async def wait_for_ink(page):
    """Wait until the first chart has a line in the current colour of its first series."""
    count = """canvas => {
        const hex = getComputedStyle(document.documentElement).getPropertyValue("--series-0").match(/\\w\\w/g);
        // Chromium logs a warning when the same canvas is read twice, so each attempt reads a new copy.
        const copy = new OffscreenCanvas(canvas.width, canvas.height).getContext("2d");
        copy.drawImage(canvas, 0, 0);
        const { data } = copy.getImageData(0, 0, canvas.width, canvas.height);
        const matches = (at) => hex.every((pair, k) => Math.abs(data[at + k] - parseInt(pair, 16)) < 25);
        return data.filter((_, at) => at % 4 === 0 && data[at + 3] > 200 && matches(at)).length;
    }"""
    async with asyncio.timeout(60):
        while await page.locator("canvas").first.evaluate(count) < 100:
            await asyncio.sleep(0.1)


@pytest.mark.adversarial
async def test_markup_in_every_string_stays_text(tmp_path):
    async with loopback(tmp_path) as local, open_dashboard(local.home.operator) as dashboard, open_page() as page:
        store = local.fed.runs.store
        local.member("site", "berlin")
        local.fed.sessions.open(LiveSession(MARKUP, Hello(MARKUP, (TaskOffer(MARKUP, MARKUP),), 0.0), 0.0, 0.0))
        wanted = plan(rounds=3, evaluation={"metric": MARKUP}, training={"steps": 1, "parameters": {"note": MARKUP}})
        # The server validates names. They are written past that check, because the page must not rely on it.
        run = store_run(local, 3, [f"{k}{MARKUP}" for k in range(3)], wanted=wanted, metric=MARKUP, text=MARKUP)
        store_run(local, 1, ["a"], wanted=plan(training={"steps": 1, "parameters": {"note": "other"}}))
        local.fed.runs.add_notice(run, Notice(MARKUP, f"{MARKUP}\u202e"), 1)
        with store.transaction("a test") as db:
            db.execute("UPDATE runs SET name = ?1, submitter = ?1", (MARKUP,))
            db.execute("UPDATE members SET name = ? WHERE role = 'site'", (MARKUP,))
            append_event(db, 1.0, "acted", {"actor": MARKUP})
            db.execute(
                "INSERT INTO privacy_reports VALUES (?, ?, 3, 1.5, 9e999, 1e-5, 0, 'example', NULL, NULL)",
                (run, f"0{MARKUP}"),
            )
            append_event(db, 1.0, MARKUP, {MARKUP: MARKUP})
        requests = []
        page.on("request", lambda request: requests.append(request))
        (tmp_path / "report.html").write_text(render((await local.show(run)).to_json()))
        routes = [
            "runs",
            f"runs?filter={quote(MARKUP)}&sort={quote(MARKUP)}",
            "sites",
            "audit",
            *(f"runs/{run}/{tab}" for tab in TABS),
        ]
        for link in [*map(dashboard.link_to, routes), (tmp_path / "report.html").as_uri()]:
            await page.goto("about:blank")
            await page.goto(link)
            await expect(page.locator("main")).to_contain_text(MARKUP)
            for summary in await page.locator("summary").all():
                await summary.click()
            assert await page.locator("img, body script, [onerror]").count() == 0
            assert "\u202e" not in await page.content()
            assert "token" not in page.url
        assert {request.url.split("/")[2] for request in requests} == {f"127.0.0.1:{dashboard.port}", ""}
        assert not any(dashboard.token in request.url or request.headers.get("referer") for request in requests)


async def test_a_live_run_is_followed_through_a_server_restart(tmp_path):
    async with open_dashboard(tmp_path / "server" / "operator") as dashboard, open_page() as page:
        async with loopback(tmp_path) as local:
            site = local.site("berlin")
            await site.connect()
            run = await local.submit(plan(rounds=2, cohort={"count": 1, "deadline_seconds": 600}))
            await page.goto(dashboard.link_to(f"runs/{run}/overview"))
            assignment = await site.hear("assignment")
            await expect(page.locator("#timeline")).to_contain_text("No times reported")
            training = session_pb2.TimedActivity(kind="train", started_seconds_ago=0)
            timeline = session_pb2.Timeline(work=assignment.work, activities=[training])
            site.say(session_pb2.SiteMessage(heartbeat=session_pb2.Heartbeat(timelines=[timeline])))
            await expect(page.locator("#status")).to_contain_text("Round 1: waiting for berlin (training)")
            await expect(page.locator("#timeline rect.train")).to_be_visible()
            await site.upload(assignment, update_bytes(1), metrics={"loss": 0.25})
            await expect(page.locator(".chart details tbody")).to_have_text("10.25")
            await expect(page.locator("canvas")).to_have_count(0)  # one point is only listed
            await page.get_by_text("Show as a table").focus()
        await expect(page.get_by_role("status")).to_have_text("Reconnecting")
        await expect(page.get_by_role("alert")).to_contain_text("Not up to date")
        async with loopback(tmp_path) as local:
            await expect(page.locator("#status")).to_contain_text("Round 2: waiting for berlin (offline)")
            await expect(page.get_by_role("status")).to_have_text("Live")
            await expect(page.get_by_text("Show as a table")).to_be_focused()
            await expect(page.locator(".chart details tbody")).to_be_visible()
            await page.reload()
            await expect(page.get_by_role("heading", name="toy")).to_be_visible()
            await page.goto(dashboard.link + "x")
            await expect(page.get_by_role("status")).to_have_text("No access")
            await expect(page.locator("main")).to_be_empty()


async def test_keyboard_dark_mode_and_a_narrow_screen(tmp_path):
    async with loopback(tmp_path) as local, open_dashboard(local.home.operator) as dashboard, open_page() as page:

        async def tab_to(locator):
            for _ in range(30):
                await page.keyboard.press("Tab")
                if await locator.evaluate("element => element === document.activeElement"):
                    return
            pytest.fail(f"{locator} cannot be reached")

        first, second = store_run(local, 20, ["a", "b"]), store_run(local, 5, ["a", "b"])
        extreme = "UPDATE rounds SET training_metrics = json_object('loss', iif(number % 2, 1e308, -1e308))"
        local.fed.runs.store.query(extreme)
        await page.goto(dashboard.link)
        legend = page.locator(".u-legend .u-label")
        await expect(legend).to_have_text(["Round", f"toy ({second[:6]})", f"toy ({first[:6]})"])
        await tab_to(page.get_by_label(f"Compare toy ({second})"))
        await page.keyboard.press("Space")
        await expect(legend).to_have_text(["Round", f"toy ({first[:6]})"])
        await tab_to(page.locator(f"a[href*='{first}/']"))
        await page.keyboard.press("Enter")
        await tab_to(page.get_by_role("link", name="Previous"))
        await page.keyboard.press("Enter")
        await expect(page.locator("#timeline h2")).to_have_text("Timeline of round 19")
        await expect(page.get_by_role("link", name="Previous")).to_be_focused()
        await page.get_by_role("link", name="Learning").press("Enter")
        await expect(page.locator("main h2")).to_have_text(["auc", "loss", "Evaluation in round 20"])
        await page.get_by_role("combobox", name="Metric").select_option(label="loss")
        await expect(page.locator("main h2")).to_have_text(["loss", "auc", "Evaluation in round 20"])
        await page.get_by_role("combobox", name="Metric").select_option(label="auc")
        await expect(page.locator("main h2")).to_have_text(["auc", "loss", "Evaluation in round 20"])
        for scheme, background in (("light", r"rgb\(2\d\d"), ("dark", r"rgb\(\d\d,")):
            await page.emulate_media(color_scheme=scheme)
            await expect(page.locator("body")).to_have_css("background-color", re.compile(background))
            await wait_for_ink(page)
        await page.set_viewport_size({"width": 390, "height": 800})
        await page.get_by_role("link", name="Overview").press("Enter")
        await expect(page.locator("#timeline")).to_be_visible()
        assert await page.evaluate("document.documentElement.scrollWidth") <= 390


async def test_the_list_of_runs_fits_a_laptop_in_spite_of_a_long_objection(tmp_path):
    async with loopback(tmp_path) as local, open_dashboard(local.home.operator) as dashboard, open_page() as page:
        store_run(local, 20, ["a", "b"], submitter="ada")
        wanted = plan(name="heart-disease-readmission", rounds=30, training={"steps": 3, "learning_rate": 0.25})
        run = store_run(local, 2, ["a", "b"], wanted=wanted, submitter="ada")
        reason = f"on hold because of west (study declined: {'The ethics committee has not voted. ' * 13})"
        with local.fed.runs.store.transaction("a test") as db:
            db.execute("UPDATE runs SET state = 'running', reason = ? WHERE id = ?", (reason, run))
        await page.goto(dashboard.link)
        row = page.locator(".runs tbody tr").first
        await expect(row.locator(".badge")).to_contain_text("on hold")
        await expect(page.locator("canvas")).to_be_visible()
        await page.screenshot(path=tmp_path / "runs.png")
        assert (await row.bounding_box())["height"] < 160
        assert await page.locator(".scroll:has(.runs)").evaluate("table => table.scrollWidth <= table.clientWidth")
