"""The current code opens and verifies each release's signed studies, and finishes those that are not retired.

See ``write_studies.py`` for the recording.
"""

import itertools
import json

import numpy as np
import pytest
from foedus.client_sdk.agent.policy.submitters import identify_submitter
from foedus.client_sdk.storage.home import SiteHome
from foedus.server.storage.signatures import SignatureRecords
from foedus.stored_plans import read_stored_plan
from release_federation import reference_model
from release_state import (
    assert_includes,
    each_recording,
    finish_study,
    list_uses,
    open_database,
    opt_out,
    read_reported,
    set_clock_after_kill,
)
from release_studies import ANALYSIS

# What a site says about the rest of a study, which a retired one no longer has.
FORECAST = (
    *("state", "outcome", "objection", "records"),
    *("budget_share", "earlier_studies", "epsilon_meaning"),
)
# What it says about the budget, which changes if the site had several, or none.
BUDGET = ("max_epsilon", "budget_share", "earlier_studies", "costs")
each_delay = pytest.mark.parametrize("delay", ["minutes", "years"])


def check_decrypted_model(federation, run):
    expected_D = reference_model(federation.sites, rounds=3, seed=1)
    np.testing.assert_allclose(federation.last_model(run, "--operator", federation.researcher), expected_D, atol=1e-5)
    for index in federation.sites:
        assert (federation.home(index) / "trained-rounds").read_text().split() == list("123")


@each_recording("studies", "splits", "automatic", "scaled", "modes", "code")
@pytest.mark.sample("0.3.0-tuned", "0.6.0-homomorphic", "0.7.0-automatic", "0.7.0-groups")
def test_sites_report_the_same_studies_and_ledgers(federation, recording):
    for index, released in zip(federation.sites, read_reported(federation)["sites"], strict=True):
        record = federation.home(index) / "studies/record"
        stored = record.read_bytes()
        del released["ledger verify"]["path"]
        released["ledger verify"].pop("splits", None)
        current = federation.describe_site(index)
        assert released["site studies"]
        for study, now in zip(released["site studies"], current["site studies"], strict=True):
            assert (study["submitter"], study["is_verified"]) == ("researcher", True)
            assert [decision["verdict"] for decision in study["decisions"]] == ["approved"]
            for key in ("outputs", "learns", "fallback", "assumption"):  # sentences whose wording is not stable
                study.pop(key, None)
            study.pop("remainder", None)  # a forecast, which the release did not take from the reservation
            for key in ("label", "connection") if study["state"] == "running" else ():  # whether the site is up
                study.pop(key, None)
            for one in (study, now) if "costs" in study else ():
                one["costs"] = [cost.partition(";")[0] for cost in one["costs"][:2]]  # without the explanations
            for message in study.get("messages", ()):
                if message["kind"] == "StudyDecision":  # a local trial can influence it, which the release lacked
                    del message["contents"]
            if now["retired"]:
                assert recording.is_retired
                assert (now["state"], now["outcome"]) == ("done", study["outcome"] or "retired")
                assert "no longer supports" in now["retired"]
                for key in FORECAST:
                    study.pop(key, None)
        budgets = [(row["dataset"], bool(row["max_epsilon"])) for row in released["ledger show"]]
        if not recording.states_opt_outs and budgets != [("toy", True)]:
            del released["ledger show"]  # test_ledgers.py checks the composed balance
            for study, key in itertools.product(released["site studies"], BUDGET):
                study.pop(key, None)
            for study, now in zip(released["site studies"], current["site studies"], strict=True):
                if recording.folder == "head" and study["requested_epsilon"] == "unbounded":
                    # Without a budget, the release assumed exact metrics. The ledger shows that all had noise.
                    study["requested_epsilon"] = now["noisy_epsilon"]
        assert_includes(current, released)
        assert record.read_bytes() == stored


@each_recording("studies", "splits", "automatic", "scaled", "modes", "code")
def test_signed_plans_still_verify(federation):
    home = SiteHome(federation.home(0))
    with open_database(federation) as store:
        runs = store.query("SELECT id, plan_json FROM runs")
        bundles = {run: SignatureRecords(store).bundle(run) for run, _ in runs}
    assert runs
    for run, text in runs:
        found = identify_submitter(home, run, bundles[run], read_stored_plan(text))
        assert found.label == "researcher (verified)"
        altered = read_stored_plan(json.dumps(json.loads(text) | {"task": "other"}))
        assert not identify_submitter(home, run, bundles[run], altered).verified


@each_recording("", "committee-sqlite", "scaffold-sqlite", "studies", "splits", "automatic", "scaled", "modes", "code")
def test_stored_plans_get_no_default_defence(federation):
    with open_database(federation, read_only=True) as store:
        texts = [text for (text,) in store.query("SELECT plan_json FROM runs")]
    for text in texts:
        stored, plan = json.loads(text), read_stored_plan(text)
        assert (plan.protection, plan.aggregator.name) == (stored["protection"], stored["aggregator"]["name"])
        assert (plan.privacy is None, plan.algorithm is None) == (stored["privacy"] is None, "algorithm" not in stored)
        assert plan.rounds == stored["rounds"]
        assert not plan.leaves_protection_open
        assert not plan.leaves_rule_open


@each_recording("tuned")
def test_ledger_keeps_per_person_and_shared_noise_charges(federation):
    site = federation.describe_site(0)
    assert [use["unit"] for use in list_uses(site["ledger export"], "training")] == 4 * ["person"]
    assert [(use["honest_sites"], use["colluders"]) for use in list_uses(site["ledger export"], "sum")] == 2 * [(4, 1)]
    shared = site["ledger show"][0]["runs"][0]["guarantee"]
    assert shared["training_epsilon"] == pytest.approx(2.0, rel=0.01)
    assert shared["unmasked_epsilon"] > 4.0


@each_recording("homomorphic")
def test_exact_analysis_keeps_its_results_and_dictionary(federation):
    reported = read_reported(federation)
    federation.start_server()
    shown = federation.json(*reported["command"])
    assert_includes(shown, reported["output"])

    tables = [np.loadtxt(path, delimiter=",", skiprows=1, usecols=(0, 2)) for path in federation.folder.glob("*/*.csv")]
    slope, intercept = np.polyfit(*np.concatenate(tables).T, deg=1)
    coefficients = shown["results"]["results"][0]["tables"][0]
    assert [row[1] for row in coefficients["rows"]] == pytest.approx([intercept, slope])

    check = ("site", "data", "check", "--home", federation.home(0))
    (federation.folder / "analysis.toml").write_text(ANALYSIS)
    assert federation.json(*check) == federation.json(*check, federation.folder / "analysis.toml")


@each_recording("homomorphic", retired=False)
@each_delay
@pytest.mark.slow
def test_homomorphic_run_finishes(federation, monkeypatch, delay):
    if delay == "minutes":
        set_clock_after_kill(federation, monkeypatch)
    opt_out(federation)
    check_decrypted_model(federation, finish_study(federation).id)
    federation.json("server", "audit", federation.folder / "server")


@each_recording("tuned", retired=False)
@each_delay
@pytest.mark.slow
def test_tuned_committee_run_finishes(federation, monkeypatch, delay):
    from release_private_task import draw_examples  # the other tests do without torch

    if delay == "minutes":
        set_clock_after_kill(federation, monkeypatch)
    shown = finish_study(federation)
    current = federation.describe_tuned_run(shown)
    for key, released in json.loads((federation.folder / "resumed.json").read_text()).items():
        np.testing.assert_allclose(current[key], released, rtol=1e-3, err_msg=key)

    features_ND, labels_N, _ = draw_examples(seed=99)
    weight, bias = np.split(federation.last_model(shown.id), [8])
    predicted_N = (features_ND.numpy() @ weight.reshape(2, 4).T + bias).argmax(1)
    assert np.mean(predicted_N == labels_N.numpy()) > 0.9

    reported = read_reported(federation)
    assert_includes(federation.json(*reported["command"]), reported["output"])
    federation.json("server", "audit", federation.folder / "server")


@each_recording("code")
@pytest.mark.slow
def test_study_finishes_with_the_code_that_it_brought(federation):
    shown = finish_study(federation)
    versions = [path.read_text() for path in federation.home(0).glob("approved/*/toy.py")]
    assert sorted("Tanh" in text for text in versions) == [False, True]
    assert [
        sum(part.verdict == "accepted" for part in one.participations if part.phase == "train") for one in shown.rounds
    ] == 3 * [4]
