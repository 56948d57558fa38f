"""Tabular plans over a loopback server and real sites: budgets, repeated submissions and fetched models."""

import asyncio
import json
from contextlib import asynccontextmanager, suppress
from functools import reduce
from importlib.util import find_spec
from types import SimpleNamespace

import foedus
import pandas as pd
import pytest
import tomlkit
from click.testing import CliRunner
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from foedus.cli import root
from foedus.client_sdk.agent.connection.results import export_site_model
from foedus.client_sdk.agent.policy import Policy
from foedus.client_sdk.agent.studies.decisions import approve_study
from foedus.client_sdk.agent.studies.overview import list_studies
from foedus.core.parameters import STATISTICS
from foedus.errors import RESTART_HINT, ConfigError, FoedusError, PolicyRefused, TooFewSites
from foedus.extensions.analytics.query import Query
from foedus.extensions.no_code.model import TabularModel
from foedus.extensions.no_code.plan import TabularPlan
from foedus.extensions.no_code.recipe import build_run
from foedus.extensions.no_code.review import require_acceptance, review_tabular
from foedus.extensions.no_code.submission import submit_tabular
from foedus.privacy import epsilon
from foedus.privacy.events import event_from_dict
from foedus.protos.v1 import operations_pb2
from foedus.researcher.dashboard.pages.budgets import list_spending
from foedus.server.api.queries import run_query
from foedus.server.storage.records import RunState
from loopback import loopback, typed
from opt_outs import set_policy
from real_sites import enrolled, make_adder, serving, sign_roster
from sklearn.metrics import r2_score
from stub_calls import ask_query, extend
from tabular_data import FEATURES, WARDS, make_patients, make_plan, write_sites

pytestmark = pytest.mark.slow


@asynccontextmanager
async def federation(folder, budget="8", bystanders=0, policy="", profile=(), shares=(0.05, 0.25, 0.7)):
    if budget == "none":  # only a budget allows three sites
        shares = (0.05, 0.1, 0.15, 0.2, 0.5)
    async with loopback(folder) as local:
        key = Ed25519PrivateKey.generate()
        homes = [
            await enrolled(local, f"site-{index}", key, source=make_adder(0.0), policy=policy)
            for index in range(len(shares) + bystanders)
        ]
        sign_roster(local, key)
        for home, file in zip(homes, write_sites(folder, make_patients(3000), shares), strict=False):
            options = ["--columns", ",".join([*FEATURES, "cost", "outcome"]), "--max-epsilon", budget, *profile]
            added = CliRunner().invoke(
                root, ["site", "data", "add", str(file), "--person", "none", "--home", str(home.path), *options]
            )
            assert added.exit_code == 0, added.output

        async def submit(plan):
            return await typed(submit_tabular(local.operator(), TabularPlan.model_validate(plan)))

        async with serving(local, *homes):
            yield SimpleNamespace(local=local, homes=homes, submit=submit)


def list_uses(home):
    path = home.path / "ledger" / "ledger"
    entries = [json.loads(line.partition(" ")[2]) for line in path.read_text().splitlines()] if path.exists() else []
    return [entry["use"] for entry in entries if entry["entry"] == "Charge"]


@pytest.mark.sample
async def test_reported_epsilon_covers_statistics_and_training(tmp_path):
    async with federation(tmp_path) as trial:
        run = await trial.submit(make_plan(epsilon=6, rounds=2))
        assert (await trial.local.ended(run.id)).state == "finished"
        reports = (await trial.local.show(run.id)).privacy_by_site
        for home in trial.homes:
            uses = [use for use in list_uses(home) if use["purpose"] != "evaluation"]
            events = [event_from_dict(use["events"][0]) for use in uses]
            assert (uses[0]["purpose"], uses[-1]["purpose"]) == ("answer", "training")
            assert reports[home.path.name].training_epsilon >= epsilon(events, 1e-5) - 1e-6
            assert epsilon(events[-2:], 1e-5) + 0.5 < reports[home.path.name].training_epsilon <= 6
        with pytest.raises(ConfigError, match="exceed"):
            await typed(extend(trial.local.operator(), run.id, 5))


async def test_one_approval_covers_statistics_and_training_but_no_second_run(tmp_path):
    async def approve_all(trial, number):
        for home in trial.homes:
            while len(studies := list_studies(home)) < number:
                await asyncio.sleep(0.05)
            assert (studies[-1].state, studies[-1].kind, studies[-1].requested_epsilon) == ("waiting", "tabular", 3)
            assert not studies[-1].disclosures
            approve_study(home, studies[-1].id, studies[-1].sha256)

    async with federation(tmp_path, policy="approve_studies = true\n") as trial:
        for number in (1, 2):
            run, _ = await asyncio.gather(trial.submit(make_plan(epsilon=3, rounds=2)), approve_all(trial, number))
            shown = await trial.local.ended(run.id)
            assert (shown.state, shown.reason) == ("finished", "")
            studies = list_studies(trial.homes[0])
            assert (len(studies), studies[-1].runs[-1]) == (number, run.id)
            assert 1 < studies[-1].spent_epsilon <= studies[-1].approved_epsilon == 3


async def test_misfitting_column_stops_the_plan_before_training(tmp_path):
    wards = {"heart": ["cardiology"], "cancer": ["oncology"], "surgery": []}
    dictionary = {"ward": {"type": "category", "categories": wards}, "year": {"type": "number", "range": [2000, 2015]}}

    async def submit(number):
        submitted = asyncio.create_task(trial.submit(make_plan(epsilon=3, rounds=2, dictionary=dictionary)))
        for home in trial.homes:
            while len(studies := list_studies(home)) < number:
                await asyncio.sleep(0.05)
            approve_study(home, studies[-1].id, studies[-1].sha256)
        return await submitted

    async with federation(tmp_path, policy="approve_studies = true\n") as trial:
        with pytest.raises(ConfigError, match="'year' does not fit the data dictionary in about") as stopped:
            await submit(1)
        assert "site data check" in stopped.value.hint
        assert [[use["purpose"] for use in list_uses(home)] for home in trial.homes] == [["answer"] * 2] * 3
        checked = CliRunner().invoke(root, ["site", "data", "check", "--home", str(trial.homes[2].path)])
        assert checked.exit_code == 1
        assert "outside 2000 to 2015: 2016, 2017" in checked.output
        dictionary["year"]["range"] = [2000, 2030]
        run = await submit(2)
        shown = await trial.local.ended(run.id)
        assert (shown.state, shown.reason) == ("finished", "")
        assert len(list_studies(trial.homes[0])) == 2


async def test_other_codes_and_an_undecided_target_leave_the_whole_budget(tmp_path):
    def register(index, *options, **changes):
        file = tmp_path / f"site-{index}.csv"
        pd.read_csv(file).assign(**changes).to_csv(file, index=False)
        options += ("--columns", ",".join([*FEATURES, "readmitted"]), "--home", str(trial.homes[index].path))
        assert CliRunner().invoke(root, ["site", "data", "add", str(file), "--person", "none", *options]).exit_code == 0

    plan, notes = make_plan("readmitted", "logistic", 8, rounds=2), []
    async with federation(tmp_path) as trial:
        register(0, smoker=lambda frame: 1 + (frame.smoker == "yes"))
        register(1, readmitted=lambda frame: frame.readmitted.replace("no", "none"))
        register(2, "--where", "year < 2022")
        with pytest.raises(FoedusError, match="the outcome 'readmitted' depends on cells"):
            await trial.submit(plan)
        assert [list_uses(home) for home in trial.homes] == [[]] * 3
        register(1, "--replace", "readmitted:none=no")
        with pytest.raises(ConfigError, match="'smoker' has the codes 0 to 1 at some sites, and 1 to 2"):
            await trial.submit(plan)
        register(0, "--replace", "smoker:1=0", "--replace", "smoker:2=1")
        run = await submit_tabular(trial.local.operator(), TabularPlan.model_validate(plan), note=notes.append)
        assert (await trial.local.ended(run.id)).state == "finished"
    (line,) = (note for note in notes if note.startswith("record flow"))
    flow = dict(part.split(": ") for part in line.split("; ")[1:])
    assert int(flow["removed by a site's filter"]) == pytest.approx((make_patients(3000).year >= 2022).sum(), abs=60)
    assert flow["sites with a filter"] == "1"


async def test_noisy_query_reports_the_values_that_do_not_fit(tmp_path):
    question = {"kind": "count", "column": "year"}
    dictionary = {"year": {"type": "number", "range": [2000, 2015]}}
    query = Query(
        name="q", questions=[question], dictionary=dictionary, min_sites=3, colluders=0, noise={"multiplier": 2}
    )
    async with federation(tmp_path) as trial:
        answers = await typed(ask_query(trial.local.operator(), query))
    (count,), (misfits,), (warning,) = answers.answers, answers.misfits, answers.warnings
    years = make_patients(3000).year
    assert count.estimates[0].value == pytest.approx((years <= 2015).sum(), abs=25)
    assert misfits.value == pytest.approx((years > 2015).sum(), abs=25)
    assert "'year' does not fit" in warning


async def test_plan_above_the_cap_per_study_spends_nothing(tmp_path):
    async with federation(tmp_path) as trial:
        set_policy(trial.homes[0], {"datasets": {"site": {"max_epsilon_per_study": 2}}})
        with pytest.raises(PolicyRefused, match="max_epsilon_per_study allows 2"):
            await trial.submit(make_plan(epsilon=3, rounds=2))
        assert [list_uses(home) for home in trial.homes] == [[]] * 3
        run = await trial.submit(make_plan(epsilon=2, rounds=2))
        assert (await trial.local.ended(run.id)).state == "finished"


async def test_plans_that_cannot_finish_spend_nothing(tmp_path):
    async with federation(tmp_path, budget="3") as trial:
        for plan, error, message in (
            (make_plan(), PolicyRefused, "no noise"),
            (make_plan(epsilon=3.1), PolicyRefused, "budget"),
            (make_plan("readmitted", "logistic", 3), PolicyRefused, "readmitted"),
            (make_plan(epsilon=3, cohort={"minimum": 4}), ConfigError, "4 sites"),
        ):
            with pytest.raises(error, match=message):
                await trial.submit(plan)
        assert [list_uses(home) for home in trial.homes] == [[]] * 3


async def test_repeated_submission_spends_nothing_twice(tmp_path):
    async with federation(tmp_path) as trial:
        local, home = trial.local, trial.homes[0]
        for model in ("logistic", "linear"):  # the classes are forgotten
            with pytest.raises(ConfigError, match="the target 'outcome'"):
                await trial.submit(make_plan("outcome", model, 8))
        assert len(list_uses(home)) == 3  # the comparison of the sites, the first statistics, the check for changes
        plan = make_plan("outcome", "logistic", 8, {"classes": ["home", "=ward", "intensive care"]}, rounds=8)
        run = await trial.submit(plan)
        await local.operator().ChangeRun(operations_pb2.ChangeRunRequest(run=run.id, action="pause"))
        assert (await trial.submit(plan)).id == run.id
        assert (await local.ended(run.id)).state == "finished"
        spent = list_uses(home)
        assert sum(use["purpose"] == "training" for use in spent) == 8
        with pytest.raises(PolicyRefused, match="budget"):
            await trial.submit(plan)
        assert list_uses(home) == spent


async def test_plan_without_privacy_runs_beside_a_site_without_a_table(tmp_path):
    async with federation(tmp_path, budget="none", bystanders=1) as trial:
        plan = TabularPlan(**make_plan(model="mlp", rounds=5))
        run = await submit_tabular(trial.local.operator(), plan, review=require_acceptance)
        shown = await trial.local.ended(run.id)
        assert shown.state == "finished", shown.reason
        assert (await trial.local.show(run.id)).verdict.beats_constant
        fetched = await asyncio.to_thread(foedus.fetch_site_model, trial.homes[0].path, path=tmp_path / "model")
    assert fetched.sha256 == shown.last_sha256
    (test := make_patients(500, seed=1)).to_csv(tmp_path / "test.csv", index=False)
    assert r2_score(test.cost, foedus.predict(fetched.path, tmp_path / "test.csv").columns["predicted_cost"]) > 0.8
    if find_spec("onnxruntime"):
        wards = {"ward": list(WARDS)}
        folder = export_site_model(trial.homes[0].path, fetched, tmp_path / "onnx", onnx=True, categories=wards)
        assert list(json.loads((folder / "onnx.json").read_text())["inputs"]) == FEATURES


async def test_a_private_plan_spends_nothing_until_it_excludes_a_site_without_a_table(tmp_path):
    async with federation(tmp_path, bystanders=1) as trial:
        with pytest.raises(TooFewSites, match="site-3: no table") as refused:
            await trial.submit(make_plan(epsilon=8, rounds=1))
        assert "cohort.exclude" in refused.value.hint
        assert not any(map(list_uses, trial.homes))
        run = await trial.submit(make_plan(epsilon=8, rounds=1, cohort={"exclude": ["site-3"]}))
        assert (await trial.local.ended(run.id)).state == "finished"


async def test_second_plan_fits_the_budget_after_rows_are_added(tmp_path):
    async with federation(tmp_path) as trial:
        for seed in (1, 2):
            run = await trial.submit(make_plan(epsilon=5.3, rounds=6, seed=seed))
            assert (await trial.local.ended(run.id)).state == "finished"
            write_sites(tmp_path, make_patients(3300))
        assert len({use["split"] for use in list_uses(trial.homes[0]) if "split" in use}) == 2
        shown = await trial.local.show(run.id)
        spending = list_spending(shown.plan, shown.to_json()["privacy_by_site"])
        assert {(one.training.budget, one.held_out.budget) for one in spending} == {(5.3, 5.3)}
        client = await asyncio.to_thread(foedus.connect, trial.local.home.operator)
        with pytest.raises(ConfigError, match="derived from a tabular plan"):
            client.submit({**shown.plan, "seed": 3})
        command = ["site", "model", "--home", str(trial.homes[0].path), "--out", str(tmp_path / "model")]
        assert f"of run {run.id} (test)" in (await asyncio.to_thread(CliRunner().invoke, root, command)).output


@pytest.mark.parametrize(
    ("protection", "min_sites", "reason"), [("none", 3, "evaluation.protection"), ("masks", 6, "tables need 6")]
)
async def test_metrics_obey_the_consent(tmp_path, monkeypatch, protection, min_sites, reason):
    """A plan that evaluates without masks, and a minimum of sites that only the metrics miss."""
    async with federation(tmp_path, budget="none") as trial:
        monkeypatch.setattr(Policy, "get_min_sites", lambda _self, _task: min_sites)

        def build_changed(*arguments):
            plan, model = build_run(*arguments)
            evaluation = plan.evaluation.model_copy(update={"protection": protection})
            if protection == "none":  # only masks take a list of metrics
                evaluation = evaluation.model_copy(update={"metrics": type(evaluation)().metrics})
            return plan.model_copy(update={"evaluation": evaluation}), model

        monkeypatch.setattr("foedus.extensions.no_code.submission.build_run", build_changed)
        run = await trial.submit(make_plan(rounds=1))
        await trial.local.ended(run.id)
        shown = await trial.local.show(run.id)
    assert reason in json.dumps(shown.to_json())
    assert "mae" not in shown.frame()


async def test_a_default_query_on_three_sites_names_the_noise_to_add(tmp_path):
    async with federation(tmp_path) as trial:
        query = Query.model_validate({"name": "q", "question": {"kind": "count", "column": "cost"}})
        shown = await run_query(trial.local.operator(), query)
    assert shown.state == "failed"
    assert "the query needs [noise] with the" in str(shown)


async def test_excluded_site_gives_no_statistics_and_a_misspelt_name_spends_nothing(tmp_path):
    async with federation(tmp_path) as trial:
        with pytest.raises(ConfigError, match=r"cohort\.exclude names 'site2'"):
            await trial.submit(make_plan(epsilon=6, rounds=2) | {"cohort": {"exclude": ["site2"]}})
        with pytest.raises(FoedusError, match="2 connected sites have a table"):
            await trial.submit(make_plan(epsilon=6, rounds=2) | {"cohort": {"exclude": ["site-2"]}})
        assert [list_uses(home) for home in trial.homes] == [[], [], []]


async def test_a_dry_run_refuses_exactly_what_a_secure_site_would(tmp_path):
    limits = [
        {},
        {"small_sums": False},
        {"smallest_cohort": 4},
        {"max_rounds": 1},
        {"protections": ["committee"]},
        {"data.min_sites": 4},
        {"secure.min_honest": 3},
        {"secure.colluding_percent": 50},
        {"secure.dp_sgd_epsilon": 4},
        {"analytics.kinds": ["count"]},
        {"analytics.columns": ["cost", "year"]},
        {"analytics.min_sites": 4},
        {"analytics.min_noise_multiplier": 50},
        {"max_epsilon": 1},
        {"datasets.site.max_epsilon_per_study": 1},
        {"analytics.min_noise_multiplier": 2, "secure.min_sites": 3, "max_rounds": 2},
    ]
    plan = TabularPlan.model_validate(make_plan(epsilon=2, rounds=2, tabular={"reuse_statistics": False}))
    async with federation(tmp_path, profile=["--profile", "secure"]) as trial:
        policy, stub = trial.homes[0].policy, trial.local.operator()
        original, finished = policy.read_text(), []
        for limit in limits:
            document = tomlkit.parse(original).unwrap()
            for key, value in limit.items():
                *tables, name = key.split(".")
                reduce(lambda table, part: table.setdefault(part, {}), tables, document)[name] = value
            policy.write_text(tomlkit.dumps(document))
            spent = list_uses(trial.homes[0])
            review = await review_tabular(stub, plan, wait_seconds=0, warn=print)
            if "max_rounds" in limit and review.state == "refused":  # the statistics alone would be answered
                with pytest.raises(PolicyRefused, match="max_rounds"):
                    await submit_tabular(stub, plan, review=require_acceptance)
            assert list_uses(trial.homes[0]) == spent
            with suppress(FoedusError):
                if (await trial.local.ended((await trial.submit(plan)).id)).state == "finished":
                    finished.append(limit)
            assert review.state == ("accepted" if limit in finished else "refused"), (limit, review.reason)
    assert finished == [limits[0], limits[-1]]


async def test_four_secure_sites_train_with_the_rule_for_noisy_updates(tmp_path):
    async with federation(tmp_path, profile=["--profile", "secure"], shares=(0.1, 0.2, 0.3, 0.4)) as trial:
        run = await trial.submit(make_plan(epsilon=8, rounds=8, protection="auto", aggregator={"name": "robust"}))
        while not (shown := await trial.local.show(run.id)).verdict:
            await asyncio.sleep(2)
        assert (shown.state, shown.reason) == ("finished", "")
        assert (shown.plan["aggregator"]["name"], shown.plan["protection"]) == ("agreement", "committee")
        assert (shown.verdict.beats_constant, len(shown.verdict.sites)) == (True, 4)
        model = trial.local.model(shown.last_sha256)
    new = make_patients(1000, seed=1)
    new.to_csv(tmp_path / "new.csv", index=False)
    predicted = foedus.predict(model, tmp_path / "new.csv").columns["predicted_cost"]
    assert r2_score(new.cost, predicted) > 0.6  # about 0.95


@pytest.mark.parametrize("rule", ["robust", "mean"])
async def test_sites_without_a_budget_repeat_a_private_plan(tmp_path, rule):
    async with federation(tmp_path, budget="none", profile=["--profile", "secure"]) as trial:
        for _ in range(2):
            run = await trial.submit(make_plan(epsilon=8, rounds=1, aggregator=rule))
            shown = await trial.local.ended(run.id)
            assert (shown.state, shown.reason) == ("finished", "")


async def test_statistics_are_gathered_anew_after_a_correction_unless_the_run_is_unfinished(tmp_path):
    def correct(factor):
        for index in range(len(trial.homes)):
            file = tmp_path / f"site-{index}.csv"
            pd.read_csv(file).eval(f"income = income * {factor}").to_csv(tmp_path / "draft", index=False)
            (tmp_path / "draft").replace(file)  # the sites may be reading it

    async def read_scale(run):
        shown = await trial.local.ended(run.id)
        assert (shown.state, shown.reason) == ("finished", "")
        features = TabularModel.from_model(trial.local.model(shown.last_sha256)).preprocessing.features
        return features[FEATURES.index("income")].scale

    plan, scale = make_plan(epsilon=4, rounds=8), make_patients(3000).income.std()
    async with federation(tmp_path) as trial:
        run = await trial.submit(plan)
        await trial.local.operator().ChangeRun(operations_pb2.ChangeRunRequest(run=run.id, action="pause"))
        correct(0.001)
        assert (await trial.submit(plan)).id == run.id
        assert 0.1 < await read_scale(run) / scale < 10
        assert 0.1 < 1000 * await read_scale(await trial.submit(plan)) / scale < 10


@pytest.mark.middle
@pytest.mark.sample("cell")
@pytest.mark.parametrize("change", ["export", "cell", "options"])
async def test_statistics_are_reused_until_one_site_changes_its_table(tmp_path, change):
    async def list_statistics():
        shown = await trial.local.ended((await trial.submit(make_plan(epsilon=3, rounds=1))).id)
        assert (shown.state, shown.reason) == ("finished", "")
        return shown.plan["training"]["parameters"][STATISTICS]

    async with federation(tmp_path) as trial:
        before, file = await list_statistics(), tmp_path / "site-0.csv"
        if change == "export":  # the same bytes in a new file
            content = file.read_bytes()
            file.unlink()
            file.write_bytes(content)
        elif change == "cell":
            table = pd.read_csv(file)
            table.loc[0, "income"] = 1.0
            table.to_csv(file, index=False)
        else:
            words = [
                "site",
                "data",
                "add",
                str(file),
                "--person",
                "none",
                "--columns",
                ",".join([*FEATURES, "cost"]),
                "--missing",
                "n.d.",
            ]
            assert CliRunner().invoke(root, [*words, "--home", str(trial.homes[0].path)]).exit_code == 0
        after = await list_statistics()
    assert (before[0] == after[0]) == bool(set(before) & set(after)) == (change == "export")


async def test_a_paused_run_passes_the_review_and_continues(tmp_path):
    async with federation(tmp_path) as trial:
        plan = make_plan(epsilon=3, rounds=40)
        run = await trial.submit(plan)
        await trial.local.operator().ChangeRun(operations_pb2.ChangeRunRequest(run=run.id, action="pause"))
        review = await review_tabular(trial.local.operator(), TabularPlan(**plan), wait_seconds=0, warn=print)
        assert review.state == "accepted"
        assert (await trial.submit(plan)).id == run.id


async def test_another_plan_on_the_statistics_of_an_unfinished_run_is_refused(tmp_path):
    async def change(run, action):
        await trial.local.operator().ChangeRun(operations_pb2.ChangeRunRequest(run=run.id, action=action))

    async def list_runs():
        return await trial.local.operator().ListRuns(operations_pb2.ListRunsRequest())

    def list_queries():
        return [use for use in list_uses(trial.homes[0]) if use["purpose"] not in ("training", "evaluation")]

    plan = make_plan(epsilon=2, rounds=40)
    async with federation(tmp_path) as trial:
        first = await trial.submit(plan)
        await change(first, "pause")
        asked = list_queries()
        categorical = make_plan(epsilon=2, rounds=40, tabular={"categorical": ["year"]})  # needs another query
        for other in (plan | {"rounds": 41}, categorical):
            with pytest.raises(ConfigError, match="same name and statistics") as caught:
                await trial.submit(other)
            assert all(f"foedus run {action} {first.id}" in caught.value.hint for action in ("resume", "stop"))
        assert (len(await list_runs()), list_queries()) == (1, asked)

        await change(first, "stop")
        second = await trial.submit(plan | {"rounds": 41})
        await change(second, "pause")
        trial.local.fed.runs.move(second.id, RunState.FAILED, allowed=(RunState.PAUSED,), reason=RESTART_HINT)
        await trial.submit(plan | {"seed": 1})
        assert len(await list_runs()) == 3
