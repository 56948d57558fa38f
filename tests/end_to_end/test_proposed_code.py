"""A study brings its code to real sites that have joined without a task, and gets a fix while it runs."""

import json
import os
import re
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from browser import open_page
from dashboards import Dashboard
from foedus.client_sdk.agent.diagnostics.pages.app import serve_site_dashboard
from foedus.client_sdk.agent.studies.overview import list_studies
from foedus.client_sdk.task_source.versions import VersionStore
from foedus.examples.templates.cli import create_project
from huggingface import use_small_model
from proposing import proposing
from real_sites import make_adder
from reviewed_sites import find_study, list_charges, settle, until
from safetensors.torch import load_file

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

SIZES = {"north": 1500, "south": 300, "east": 700}
PLAN = 'name = "study"\ntask = "risk"\n'
OPEN_PLAN = """
name = "study"
task = "toy"
rounds = 3
max_failed_rounds = 1
privacy = "none"
protection = "none"
aggregator = "mean"
training.steps = 1
"""
TASK = """
import foedus, torch
from foedus.client_sdk.losses import ClassificationLoss
from parts.data import draw

with open(IMPORTS, "a") as file:
    print(__file__, file=file)

def make_task(size=100):
    return foedus.TorchTask(
        name="risk", model=lambda: torch.nn.Linear(8, 2), loss=ClassificationLoss(), person=False,
        train_data=lambda: draw(size, size), test_data=lambda: draw(size // 2, size + 1),
    )
"""
DATA = """
import torch

def draw(size, seed):
    values = torch.randn(size, 8, generator=torch.Generator().manual_seed(seed))
    return torch.utils.data.TensorDataset(values, (values.sum(1) < 0).long())
"""


def list_versions(home, run):
    """Return the digests of the code that has trained, in order, after checking that no round was charged twice."""
    uses = [one.use for one in list_charges(home, run) if one.use.purpose == "training"]
    assert len({use.round for use in uses}) == len(uses)
    return list(dict.fromkeys(use.code_sha256 for use in uses))


def test_a_fix_takes_one_command_and_one_decision_per_site(tmp_path):
    imports = tmp_path / "imports"

    def list_imports(site):
        return re.findall(rf"/{site}/approved/(\w+)/", imports.read_text())

    with proposing(tmp_path) as study:
        (study.project / "parts").mkdir()
        (study.project / "task.py").write_text(TASK.replace("IMPORTS", repr(str(imports))))
        (study.project / "parts" / "data.py").write_text(DATA)
        (study.project / "plan.toml").write_text(PLAN)
        study.join("north")
        study.join("south")
        study.join("east", "--no-approve-studies")
        study.start()
        client, run = study.federation.client, study.submit()
        first = study.await_code("north", run).code_sha256
        until(lambda: "east" in client.status(run).reason)
        assert "--with" in study.approve("north", run, fails=True)
        for site, size in SIZES.items():
            assert not list_imports(site)
            assert not list(study.homes[site].path.rglob("*.py"))
            if site == "south":
                assert "failed to read" in study.approve(site, run, "--with", "size=wrong", fails=True)
            assert "+def draw(size, seed):" in study.approve(site, run, "--with", f"size={size}")
        settings = {site: (home.config.read_text(), home.policy.read_text()) for site, home in study.homes.items()}

        until(lambda: client.status(run).round >= 2, 600)
        (study.project / "parts" / "data.py").write_text(DATA.replace("< 0", "> 0"))
        study.amend(run)
        second = study.await_code("north", run).code_sha256
        for site in SIZES:
            assert second not in list_imports(site)
            assert not study.await_code(site, run).conflicts
            shown = study.approve(site, run)
            assert re.search(r"^-.*sum\(1\) < 0.*\n\+.*sum\(1\) > 0", shown, re.MULTILINE)
            assert "def make_task" not in shown
        finished = settle(client, run, 900)

        assert finished.state == "finished", finished.reason
        assert not {"code_changed", "code_differs"} & {notice.code for notice in finished.notices}
        for site, home in study.homes.items():
            assert list_versions(home, run) == [first, second]
            assert len(find_study(home, run).decisions) == 2
            assert not find_study(home, run).served_without_data
            assert (home.config.read_text(), home.policy.read_text()) == settings[site]
            assert 7.9 < finished.privacy_by_site[site].training_epsilon <= 8
        model, values = torch.nn.Linear(8, 2), torch.randn(2000, 8)
        model.load_state_dict(load_file(client.fetch(run, "last", tmp_path / "model.safetensors").path))
        assert (model(values).argmax(1) == (values.sum(1) > 0)).float().mean() > 0.85

        # A third version has no budget of its own, and the first study keeps its code.
        (study.project / "parts" / "data.py").write_text(DATA + "# third\n")
        later = study.submit()
        assert "budget" in " ".join(study.await_code("north", later).conflicts)
        until(lambda: "BudgetExhausted" in client.status(later).reason)
        study.run("site", "model", run, "--home", "north")
        store = VersionStore(study.homes["north"].path)
        assert store.find_run(study.federation.folder / "model.safetensors") == run
        third = study.await_code("north", later).code.version
        study.federation.terminate("north")
        imports.write_text("")
        store.unpack("risk", third)
        store.approve("risk", third)
        study.run("site", "adapt", run, "--home", "north")
        assert list_imports("north") == [second]


async def approve_on_page(home, run, **fields):
    """Open a study and approve it. Return the page before that, the answer, and the page afterwards."""
    study = find_study(home, run)
    form = {"study": run, "action": "approve", "revision": study.revision, "sha256": study.sha256} | fields
    async with serve_site_dashboard(home) as link:
        page, route = Dashboard(link), f"studies/{run}?seen={study.sha256}"
        headers = {"Content-Type": "application/json", "Origin": f"http://127.0.0.1:{page.port}"}
        before = await page.read(route)
        *_, answer = await page.request("/decide", "POST", json.dumps(form), **headers)
        return before, answer, await page.read(route)


async def test_a_trial_run_brings_the_code_and_each_approval_tries_its_version(tmp_path, local_trial):
    imports, keeps, box = tmp_path / "imports", "On your records, this plan keeps", "Overrule the local trial"
    with proposing(tmp_path) as study:
        (study.project / "parts").mkdir()
        (study.project / "task.py").write_text(TASK.replace("IMPORTS", repr(str(imports))))
        (study.project / "parts" / "data.py").write_text(DATA)
        plan = PLAN + "rounds = 4\nprivacy.target_epsilon = 6\n"
        (study.project / "plan.toml").write_text(plan)
        for site in SIZES:
            study.join(site)
        study.start()
        client, (north, _, east) = study.federation.client, study.homes.values()

        words = "run", "submit", "plan.toml", "--task", "task.py:make_task", "--trial", *study.operator
        with ThreadPoolExecutor() as pool:
            submitted = pool.submit(study.run, *words)
            try:
                (trial,) = (one.id for one in until(client.runs))
                first = study.await_code("north", trial).code_sha256
                assert "/approved/" not in imports.read_text()
                assert keeps in study.approve("north", trial, "--with", "size=1500")
                assert "local trial" in study.approve("south", trial, "--with", "size=100")
                study.await_code("east", trial)
                before, answer, after = await approve_on_page(east, trial, arguments="size=700")
                assert ("Running on your records" in before, answer, keeps in after) == (False, "approved.", True)
                assert "run finished: trial run" in submitted.result(600).stdout
            finally:
                if not submitted.done():
                    client.stop(client.runs()[0])
        for home in study.homes.values():
            assert (list_charges(home), len(find_study(home, trial).decisions)) == ([], 1)

        # A second version comes with a plan that cannot learn.
        (study.project / "parts" / "data.py").write_text(DATA + "# second\n")
        (study.project / "plan.toml").write_text(plan + "training = { steps = 2, learning_rate = 1e-6 }\n")
        frozen = study.submit()
        shown = study.await_code("north", frozen)
        imports.write_text("")
        approve = "site", "studies", "approve", frozen, "--home", "north"
        assert "Will it learn" not in study.run("site", "studies", "show", frozen, "--home", "north").stdout
        study.run(*approve, answer="n\n", fails=True)
        assert not imports.read_text()
        assert "local trial objects" in study.run(*approve, "--digest", shown.sha256, fails=True).stderr
        assert box in study.run(*approve, answer="y\nn\n", fails=True).stderr
        study.await_code("east", frozen)
        before, answer, after = await approve_on_page(east, frozen)
        assert (box in before, "tick its box" in answer, box in after) == (False, True, True)
        assert set(re.findall(r"/approved/(\w+)/", imports.read_text())) == {shown.code_sha256}
        for home in (north, east):
            assert find_study(home, frozen).has_new_code
            assert not find_study(home, frozen).decisions
        study.run(*approve, answer="y\ny\n")
        assert (await approve_on_page(east, frozen, overrule="yes"))[1] == "approved."
        assert not any(find_study(home, frozen).has_new_code for home in (north, east))
        client.stop(frozen)

        # The real run has the first version, which is no longer the latest.
        (study.project / "parts" / "data.py").write_text(DATA)
        (study.project / "plan.toml").write_text(plan)
        run = study.submit()
        imports.write_text("")
        for site, home in study.homes.items():
            assert not find_study(home, run).has_new_code
            asked = study.run("site", "studies", "approve", run, "--home", site, answer="y\n").stderr
            assert "Will it learn?" in asked.partition("Approve this study with")[0]
        finished = settle(client, run, 600)
        assert finished.state == "finished", finished.reason
        assert all(list_versions(home, run) == [first] for home in study.homes.values())

        evaluation = json.loads(study.run("run", "evaluate", run, *study.operator, "--json").stdout)["data"]["id"]
        for site, home in study.homes.items():
            assert find_study(home, evaluation).code_sha256 == first
            study.run("site", "studies", "approve", evaluation, "--home", site, answer="y\n")
        evaluated = settle(client, evaluation, 600)
        assert evaluated.state == "finished", evaluated.reason
        assert set(re.findall(r"/approved/(\w+)/", imports.read_text())) == {first}


def test_a_fix_resumes_a_run_that_its_code_has_failed(tmp_path):
    task = make_adder(1).replace("    while (HOLD", "    assert job.round < 2\n    while (HOLD")
    with proposing(tmp_path) as study:
        (study.project / "task.py").write_text(task)
        (study.project / "plan.toml").write_text(OPEN_PLAN)
        for site in ("north", "south", "host"):
            study.join(site, "--profile", "open", "--max-epsilon", "none")
        study.start(hosts=["host"])
        client, run = study.federation.client, study.submit("task.py:toy")
        for site in ("north", "south"):
            study.approve(site, run)
        assert (settle(client, run).state, client.status(run).round) == ("failed", 1)

        (study.project / "task.py").write_text(make_adder(10))
        study.amend(run, "task.py:toy")
        for site in ("north", "south"):
            study.approve(site, run)
        assert settle(client, run).state == "finished"
        assert load_file(client.fetch(run, "last", tmp_path / "model.safetensors").path)["w"].tolist() == [21] * 3
        assert not list_studies(study.homes["host"])
        assert "role: host" in study.run("site", "status", "--home", "host").stdout


async def approve_in_browser(page, home, arguments, screenshot):
    from playwright.async_api import expect

    async with serve_site_dashboard(home) as link:
        await page.goto(link)
        await page.get_by_role("link", name="Review and decide").click()
        await expect(page.locator("#code")).to_be_visible()
        shown = await page.locator("#code").inner_text()
        await page.screenshot(path=screenshot, full_page=True)
        await page.get_by_label("The task's arguments").fill(arguments)
        await page.get_by_role("button", name="Approve").click()
        await expect(page.locator("#outcome")).to_contain_text("ecorded:", timeout=600_000)
        await expect(page.locator("#outcome")).to_have_text("Recorded: approved.")
        await page.goto("about:blank")
    return shown


async def test_the_hugging_face_template_gets_a_fix_in_a_browser(tmp_path):
    """With FOEDUS_TEST_PRETRAINED set, it uses the template's own model, which must be in the local cache."""
    project, sites = tmp_path / "project", ("north", "south", "east", "west")
    create_project(project, "huggingface")
    if not os.environ.get("FOEDUS_TEST_PRETRAINED"):
        use_small_model(project, tmp_path / "model")
    with proposing(tmp_path) as study:
        for site in sites:
            study.join(site)
        study.start()
        client, run = study.federation.client, study.submit()
        async with open_page() as page:
            for site in sites:
                first = study.await_code(site, run).code_sha256
                data = f"data={project / 'data' / site}.csv"
                shown = await approve_in_browser(page, study.homes[site], data, tmp_path / "first.png")
                assert "def make_task(data=None):" in shown
                assert "It imports foedus, peft, transformers." in shown
            until(lambda: client.status(run).round >= 2, 900)
            task = project / "task.py"
            task.write_text(task.read_text().replace("max_length=128", "max_length=64"))
            study.amend(run)
            for site in sites:
                second = study.await_code(site, run).code_sha256
                shown = await approve_in_browser(page, study.homes[site], "", tmp_path / "fix.png")
                assert "-        max_length=128,\n+        max_length=64," in shown.replace("\n\n", "\n")
        finished = settle(client, run, 1200)

        assert finished.state == "finished", finished.reason
        assert {one.num_sites for one in finished.rounds} == {4}
        for site, home in study.homes.items():
            assert list_versions(home, run) == [first, second]
            assert len(find_study(home, run).decisions) == 2
            assert finished.privacy_by_site[site].training_epsilon <= 8
