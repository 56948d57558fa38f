"""The current code opens the signed studies that a release left in mid-round, and finishes them.

See ``write_studies.py`` for the recording.
"""

import json
from contextlib import ExitStack

import numpy as np
import pytest
from foedus.server.config import ServerHome
from hosted_homes import extract_released_homes
from release import V0_3, V0_4, V0_5, V0_6
from release_federation import reference_model
from release_state import (
    assert_includes,
    assert_migration_keeps_rows,
    finish_study,
    list_uses,
    read_reported,
    set_clock_after_kill,
)
from release_studies import ANALYSIS, StudyFederation

pytestmark = pytest.mark.parametrize("release", [V0_3, V0_4, V0_5, V0_6], ids=lambda release: release.name)

each_federation = pytest.mark.parametrize("name", ["homomorphic", "tuned"])
each_delay = pytest.mark.parametrize("delay", ["minutes", "years"])


@pytest.fixture
def unpack(tmp_path, monkeypatch, release):
    with ExitStack() as stack:

        def unpack(name, delay="years"):
            federation = StudyFederation(extract_released_homes(tmp_path, release, name, "studies"))
            if delay == "minutes":
                set_clock_after_kill(federation, monkeypatch)
            return stack.push(federation)  # stops the processes; entering it would create a new server home

        yield unpack


def check_decrypted_model(federation, run):
    expected_D = reference_model(federation.sites, rounds=3, seed=1)
    np.testing.assert_allclose(federation.last_model(run, "--operator", federation.researcher), expected_D, atol=1e-5)
    for index in federation.sites:
        assert (federation.home(index) / "trained-rounds").read_text().split() == list("123")


@each_federation
def test_migration_keeps_every_row(unpack, release, name):
    assert_migration_keeps_rows(ServerHome(unpack(name).folder / "server"), release)


@each_federation
def test_sites_report_the_same_studies_and_ledgers(unpack, name):
    federation = unpack(name)
    for index, released in zip(federation.sites, read_reported(federation)["sites"], strict=True):
        del released["ledger verify"]["path"]
        assert len(released["site studies"]) == 2
        for study in released["site studies"]:
            assert (study["submitter"], study["is_verified"]) == ("researcher", True)
            assert [decision["verdict"] for decision in study["decisions"]] == ["approved"]
            del study["outputs"], study["learns"]  # their wording is not stable
        assert_includes(federation.describe_site(index), released)


def test_ledger_keeps_per_person_and_shared_noise_charges(unpack):
    site = unpack("tuned").describe_site(0)
    assert [use["unit"] for use in list_uses(site["ledger export"], "training")] == 4 * ["person"]
    assert [(use["honest_sites"], use["colluders"]) for use in list_uses(site["ledger export"], "sum")] == 2 * [(4, 1)]
    shared = site["ledger show"][0]["runs"][0]["guarantee"]
    assert shared["training_epsilon"] == pytest.approx(2.0, rel=0.01)
    assert shared["unmasked_epsilon"] > 4.0


def test_exact_analysis_keeps_its_results_and_dictionary(unpack):
    federation = unpack("homomorphic")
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


@each_delay
@pytest.mark.slow
@pytest.mark.sample("years-0.4.0")
def test_homomorphic_run_finishes(unpack, delay):
    federation = unpack("homomorphic", delay)
    check_decrypted_model(federation, finish_study(federation).id)
    federation.json("server", "audit", federation.folder / "server")


@pytest.mark.slow
@pytest.mark.parametrize("outdated", ["server", "first_site"])
def test_homomorphic_run_finishes_after_a_partial_upgrade(unpack, release, outdated):
    old = release.export()
    federation = unpack("homomorphic")
    check_decrypted_model(federation, finish_study(federation, **{outdated: old}).id)
    if outdated == "server":
        assert federation.json("server", "status")["version"] == release.name
    else:
        assert f"imported {old.path}" in federation.log("site-0")


@each_delay
@pytest.mark.slow
def test_tuned_committee_run_finishes(unpack, delay):
    from release_private_task import draw_examples  # the other tests do without torch

    federation = unpack("tuned", delay)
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
