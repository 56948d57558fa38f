"""Runs with rounds = 0, over a loopback server and real, unequal sites."""

from datetime import datetime, timedelta
from types import SimpleNamespace

import numpy as np
import pytest
from click.testing import CliRunner
from dashboards import TABS, open_dashboard
from foedus.cli import root
from foedus.client_sdk.agent.studies.decisions import approve_study
from foedus.client_sdk.agent.studies.overview import list_studies
from foedus.client_sdk.config import TaskEntry
from foedus.errors import ConfigError, RunStateError
from foedus.plan import Plan
from foedus.privacy import epsilon
from foedus.privacy.events import event_from_dict
from foedus.server.api.evaluation import inherit_settings
from foedus.server.storage.records import RoundState
from opt_outs import PLAIN
from real_sites import make_adder
from sklearn.metrics import accuracy_score, log_loss, roc_auc_score
from tabular_data import FEATURES, make_patients, make_plan, write_sites
from validated_sites import BUDGET, FAILING, SIZES, TRAINED, WEIGHTS_D, Sites, give_all, open_sites, score

pytestmark = pytest.mark.slow

PLAN = {"name": "check", "task": "toy", "rounds": 0}
TRAINING = PLAN | PLAIN | {"rounds": 1, "training": {"steps": 1}}
NO_EVALUATION = "evaluate = false\n"


def check_metrics(metrics, sites):
    p_N, y_N, _ = map(np.concatenate, zip(*(score(WEIGHTS_D, site) for site in sites), strict=True))
    assert metrics["loss"] == pytest.approx(log_loss(y_N, p_N), abs=1e-5)
    assert metrics["auc"] == pytest.approx(roc_auc_score(y_N, p_N), abs=2e-3)
    return accuracy_score(y_N, p_N > 0.5)


@pytest.mark.sample
async def test_a_model_is_evaluated_at_all_sites_and_none_trains(tmp_path):
    async with open_sites(tmp_path, give_all()) as sites:
        run = await sites.finish(await sites.call("evaluate", sites.model, "toy"))
        assert (run.state, run.reason) == ("finished", ""), run.reason
        assert run.metrics["accuracy"] == pytest.approx(check_metrics(run.metrics, SIZES))
        assert [notice.text for notice in run.notices if notice.level == "warning"] == []
        assert TRAINED == []
        assert [use["purpose"] for site in SIZES for use in sites.list_charges(site)] == ["evaluation"] * 4
        (round,) = run.rounds
        assert {part.site: part.num_examples for part in round.participations} == SIZES

        fetched = await sites.call("fetch", run, "last", tmp_path / "fetched")
        assert fetched.path.read_bytes() == sites.model.read_bytes()
        for method, arguments in (("extend", [1]), ("resume", [])):
            with pytest.raises(RunStateError, match=f"cannot be {method[:5]}"):
                await sites.call(method, run, *arguments)
        assert TRAINED == []


async def test_all_views_show_the_result(tmp_path):
    async with open_sites(tmp_path, give_all(names=["bert", "dora"])) as sites:
        watched = await sites.command("evaluate", sites.model, "--task", "toy", "--metric", "auc", "--watch")
        assert watched.exit_code == 0, watched.output
        (run,) = await sites.call("runs")
        auc = (await sites.call("show", run)).metrics["auc"]
        shown = await sites.command("show", run.id)
        print(watched.output, shown.output)
        for text in (watched.output, shown.output):
            rows = [line.split() for line in text.splitlines()]
            assert ["auc", f"{auc:.2f}"] in [row[:2] for row in rows]
            assert ["dora", "accepted", "200"] in [row[:3] for row in rows]
        assert (await sites.command("report", run.id, tmp_path / "report.html")).exit_code == 0
        assert (await sites.command("export", run.id, "--csv", tmp_path / "metrics.csv")).exit_code == 0
        assert "auc" in (tmp_path / "metrics.csv").read_text()
        pages = [(tmp_path / "report.html").read_text()]
        async with open_dashboard(tmp_path / "server" / "operator") as dashboard:
            pages += [await dashboard.read(route) for route in ("runs", *(f"runs/{run.id}/{tab}" for tab in TABS))]
        assert all("valuation only" in page for page in pages[:3])
        assert not any(" of 0" in page or "sees each site's update" in page for page in pages)


async def test_a_new_site_validates_the_model_of_a_masked_run(tmp_path):
    async with open_sites(tmp_path, give_all()) as sites:
        masked = {"cohort": {"exclude": ["dora"]}, "evaluation": {"protection": "masks", "metric": "auc"}}
        trained = await sites.finish(await sites.call("submit", TRAINING | masked, sites.model))
        warnings = []
        run = await sites.finish(await sites.call("evaluate", trained.id[:6], sites=["dora"], warn=warnings.append))
        check_metrics(run.metrics, ["dora"])
        fetched = await sites.call("fetch", trained, path=tmp_path / "judged")
        assert (run.initial_sha256, run.plan["evaluation"]["metric"]) == (fetched.sha256, "auc")
        assert len(warnings) == 1
        assert "not masked" in warnings[0]
        assert "dora" not in TRAINED

        everywhere = await sites.finish(await sites.call("evaluate", trained))
        check_metrics(everywhere.metrics, SIZES)
        assert not any(part.metrics for part in everywhere.rounds[0].participations)


async def test_private_masked_metrics_cost_one_evaluation_at_strict_sites(tmp_path):
    async with open_sites(tmp_path, give_all('protections = ["masks", "committee"]\n', BUDGET)) as sites:
        privacy = {"bounds": {"hit": [0, 1]}, "target_epsilon": 2.0}
        evaluation = {"metric": "hit", "goal": "max", "protection": "masks", "privacy": privacy}
        run = await sites.finish(await sites.call("evaluate", sites.model, "toy", evaluation=evaluation))
        assert (run.state, run.reason) == ("finished", ""), run.reason
        p_N, y_N, _ = map(np.concatenate, zip(*(score(WEIGHTS_D, site) for site in SIZES), strict=True))
        assert run.metrics["hit"] == pytest.approx(accuracy_score(y_N, p_N > 0.5), abs=0.02)
        for site in SIZES:
            (use,) = sites.list_charges(site)
            assert use["purpose"] == "evaluation"
            assert epsilon(list(map(event_from_dict, use["events"])), 1e-5) == pytest.approx(2, rel=0.02)


async def test_a_site_with_a_budget_sends_private_metrics_by_itself(tmp_path):
    async with open_sites(tmp_path, give_all(tables=BUDGET, names=["anna"])) as sites:
        run = await sites.finish(await sites.call("evaluate", sites.model, "toy"))
        assert (run.state, run.reason) == ("finished", ""), run.reason
        assert run.metrics["loss"] == pytest.approx(score(WEIGHTS_D, "anna")[2].mean(), abs=0.3)
        (use,) = sites.list_charges("anna")
        assert 0 < epsilon(list(map(event_from_dict, use["events"])), 1e-5) < 8


async def test_the_evaluation_waits_for_an_approval(tmp_path):
    async with open_sites(tmp_path, {"bert": ("", ""), "dora": ("approve_studies = true\n", "")}) as sites:
        run = await sites.call("evaluate", sites.model, "toy")
        await sites.until(lambda: "dora" in sites.fed.runs.find(run.id).reason and list_studies(sites.homes["dora"]))
        assert sites.list_charges("bert") == []
        (study,) = list_studies(sites.homes["dora"])
        approve_study(sites.homes["dora"], study.id, study.sha256)
        run = await sites.finish(run)
        assert (run.state, run.reason) == ("finished", ""), run.reason
        check_metrics(run.metrics, ["bert", "dora"])


async def test_a_site_that_fails_is_named_and_without_any_metric_the_run_fails(tmp_path):
    async with open_sites(tmp_path, give_all(names=["bert", "dora"])) as sites:
        FAILING.add("dora")
        plan = PLAN | {"max_failed_rounds": 0}
        run = await sites.finish(await sites.call("submit", plan, sites.model))
        assert run.state == "finished"
        assert run.reason.startswith("the metrics lack dora (TaskFailed")
        check_metrics(run.metrics, ["bert"])

        run = await sites.finish(await sites.call("submit", plan | {"cohort": {"quorum": 2}}, sites.model))
        assert run.state == "failed"
        assert run.reason.startswith("only 1 of the 2 sites")

        FAILING.add("bert")
        run = await sites.finish(await sites.call("submit", plan, sites.model))
        assert run.state == "failed"
        assert run.reason.startswith("the evaluation gave no metrics: bert, dora (TaskFailed")
        with pytest.raises(RunStateError, match="cannot be resumed"):
            await sites.call("resume", run)
        assert "run resume" not in (await sites.command("show", run.id)).output


async def test_a_refused_evaluation_fails_the_run(tmp_path):
    async with open_sites(tmp_path, give_all(NO_EVALUATION, names=["dora"])) as sites:
        run = await sites.finish(await sites.call("evaluate", sites.model, "toy"))
        assert run.state == "failed"
        assert "dora" in run.reason
        assert "evaluat" in run.reason.partition("dora")[2]


async def test_a_training_run_says_that_every_evaluation_was_refused(tmp_path):
    async with open_sites(tmp_path, give_all(NO_EVALUATION, names=["bert", "dora"])) as sites:
        run = await sites.finish(await sites.call("submit", TRAINING, sites.model))
        assert run.state == "finished"
        assert run.reason.startswith("no model was evaluated: ")
        assert "bert, dora (" in run.reason
        run = await sites.finish(await sites.call("submit", TRAINING | {"evaluation": {"every": 0}}, sites.model))
        assert (run.state, run.reason) == ("finished", ""), run.reason


async def test_a_site_that_disappears_is_awaited_across_a_restart(tmp_path, monkeypatch):
    async with open_sites(tmp_path, give_all(names=["bert", "dora"])) as sites:
        send = type(sites.fed.sessions).send

        def drop_assignment(self, site, message):
            return None if site == "dora" and hasattr(message, "model_sha256") else send(self, site, message)

        with monkeypatch.context() as patch:
            patch.setattr(type(sites.fed.sessions), "send", drop_assignment)
            run = await sites.call("submit", PLAN | {"cohort": {"deadline_seconds": 2}}, sites.model)
            await sites.until(lambda: "waiting for dora" in sites.fed.runs.find(run.id).reason)
            assert sites.fed.rounds.last(run.id).state is RoundState.COMMITTED
            await sites.server.aclose()
        await sites.start_server()
        run = await sites.finish(run)
        assert (run.state, run.reason) == ("finished", ""), run.reason
        check_metrics(run.metrics, ["bert", "dora"])
        assert [len(sites.list_charges(site)) for site in ("bert", "dora")] == [1, 1]


async def test_a_signed_run_goes_on_without_a_removed_site(tmp_path):
    policies = {"anna": ('submitters = ["operator"]\n', ""), "bert": ("", ""), "dora": ("approve_studies = true\n", "")}
    async with open_sites(tmp_path, policies, signed=False) as sites:
        sites.sign(submitters={"operator": sites.fed.registry.member("operator", "operator").key_sha256})
        run = await sites.call("evaluate", sites.model, "toy")
        await sites.until(lambda: "dora" in sites.fed.runs.find(run.id).reason)
        await sites.call("amend", run, remove_sites=["dora"])
        run = await sites.finish(run)
        assert (run.state, run.reason) == ("finished", ""), run.reason
        check_metrics(run.metrics, ["anna", "bert"])


async def test_a_site_outside_its_hours_is_awaited(tmp_path):
    opens = datetime.now() + timedelta(hours=2)
    hours = f'hours = "{opens:%H:%M}-{opens + timedelta(hours=1):%H:%M}"\n'
    async with open_sites(tmp_path, {"dora": (hours, "")}) as sites:
        run = await sites.call("submit", PLAN | {"max_failed_rounds": 3}, sites.model)
        await sites.until(lambda: "hours" in sites.fed.runs.find(run.id).reason)
        policy = sites.homes["dora"].policy
        policy.write_text(policy.read_text().replace(hours, ""))
        run = await sites.finish(run)
        assert (run.state, run.reason) == ("finished", ""), run.reason


async def test_a_model_with_a_frozen_base(tmp_path, monkeypatch):
    import release_frozen_task as frozen

    monkeypatch.setattr(frozen, "NUM_LAYERS", 5)
    pretrained = str(frozen.save_pretrained(tmp_path / "pretrained.npy"))
    tasks = {"toy": TaskEntry(entry="release_frozen_task:task_for", parameters={"pretrained": pretrained})}
    async with Sites(tmp_path) as sites:
        await sites.start_sites([await sites.add_site("anna", tasks=tasks)])
        trained = await sites.finish(await sites.call("submit", TRAINING, frozen.task_for(pretrained=pretrained)))
        run = await sites.finish(await sites.call("evaluate", trained))
        assert (run.state, run.earlier_runs) == ("finished", (trained.id,))
        assert run.metrics == trained.metrics != {}


async def test_a_new_site_validates_a_tabular_model(tmp_path):
    async with Sites(tmp_path) as sites:
        homes = [await sites.add_site(f"site-{index}", source=make_adder(0.0)) for index in range(4)]
        sites.sign()
        for home, file in zip(homes, write_sites(tmp_path, make_patients(6000), (0.1, 0.2, 0.3, 0.4)), strict=True):
            options = ["--columns", ",".join([*FEATURES, "cost", "outcome"]), "--person", "none", "--max-epsilon", "12"]
            added = CliRunner().invoke(root, ["site", "data", "add", str(file), "--home", str(home.path), *options])
            assert added.exit_code == 0, added.output
        await sites.start_sites(homes)
        plan = make_plan(epsilon=6, rounds=2, cohort={"exclude": ["site-3"]})
        trained = await sites.finish(await sites.call("submit", plan))
        refused = await sites.finish(await sites.call("evaluate", trained, sites=["site-3"]))
        assert (refused.state, "masks" in refused.reason) == ("failed", True)  # a registered table's default policy
        policy = homes[3].policy
        policy.write_text(policy.read_text().replace('protections = ["masks"', 'protections = ["none", "masks"'))
        run = await sites.finish(await sites.call("evaluate", trained, sites=["site-3"]))
        assert (run.state, run.reason) == ("finished", ""), run.reason
        assert run.metrics["mae"] == pytest.approx(trained.metrics["mae"], rel=0.5)

        fetched = await sites.call("fetch", trained, "last", tmp_path / "model")
        evaluation = {key: run.plan["evaluation"][key] for key in ("metric", "privacy")}
        again = await sites.call("evaluate", fetched.path, "tabular", sites=["site-3"], evaluation=evaluation)
        again = await sites.finish(again)
        assert (again.state, again.reason) == ("finished", "")
        assert again.metrics["mae"] == pytest.approx(run.metrics["mae"], rel=0.2)


@pytest.mark.sample
def test_an_encrypted_model_is_not_uploaded():
    run = SimpleNamespace(id="3fa9", plan=Plan.model_validate(TRAINING | {"protection": "homomorphic"}).model_dump())
    with pytest.raises(ConfigError, match="would reveal it to the server"):
        inherit_settings(run, None)


async def test_bad_requests_are_explained(tmp_path):
    async with open_sites(tmp_path, give_all(names=["dora"])) as sites:
        with pytest.raises(ConfigError, match="task"):
            await sites.call("evaluate", sites.model)
        with pytest.raises(ConfigError, match="dorra"):
            await sites.call("evaluate", sites.model, "toy", sites=["dorra"])
        with pytest.raises(ConfigError, match=r"missing\.safetensors"):
            await sites.call("evaluate", tmp_path / "missing.safetensors", "toy")
        with pytest.raises(ConfigError, match="need 3 sites"):
            await sites.call("evaluate", sites.model, "toy", evaluation={"protection": "masks"})
        assert await sites.call("runs") == []
