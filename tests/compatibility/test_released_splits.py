"""Sites that trained under 0.4.0 keep their splits and privacy units, and finish its ``agreement`` run.

See ``write_splits.py`` for the recording.
"""

import json
import shutil
import tomllib
from contextlib import ExitStack, closing

import numpy as np
import pytest
from foedus.privacy.committee.protocol.descriptor import RoundDescriptor
from foedus.server.config import ServerHome
from foedus.server.storage.database import open_store
from hosted_homes import extract_released_homes
from release import V0_4
from release_splits import SAMPLED, SPLIT_TASK, count_units, describe_agreement_run, take_log, take_rows
from release_state import (
    assert_includes,
    assert_migration_keeps_rows,
    finish_study,
    list_uses,
    read_reported,
    set_clock_after_kill,
)
from release_studies import StudyFederation
from reviewed_sites import until

NUM_TRIED = 9  # rows on which DP-SGD tries the model before it trains; thinning may have dropped them
THINNED = 2  # the site that splits by its own shuffle


@pytest.fixture
def federation(tmp_path):
    with ExitStack() as stack:  # stops the processes; entering the federation would create a new server home
        yield stack.push(StudyFederation(extract_released_homes(tmp_path, V0_4, "agreement", "splits")))


@pytest.fixture
def released_rows(federation):
    return json.loads((federation.folder / "rows.json").read_text())


@pytest.mark.slow
def test_recording_has_secret_splits_thinning_and_copies(released_rows):
    import torch  # the other tests do without it
    from release_split_task import NUM_ROWS, NUM_TRAINING, SPLITS, load_table

    for site in released_rows:
        assert 0 <= len(site["trained"]) - site["units"] <= NUM_TRIED
        assert not set(site["trained"]) & set(site["evaluated"])
    is_whole = [len(site["trained"] + site["evaluated"]) == NUM_ROWS for site in released_rows]
    assert is_whole == [True, True, False, True, True]
    for index in range(3):
        torch.manual_seed(0)
        _, held_out = SPLITS[index](load_table(index))
        assert len(set(held_out.indices) & set(released_rows[index]["trained"])) > 100, "plain PyTorch splits otherwise"
    oversampled, _ = SPLITS[3](load_table(3))
    assert released_rows[3]["units"] == NUM_TRAINING < len(oversampled)


def test_recording_has_the_formats_of_the_release(federation):
    reported = read_reported(federation)
    for index, site in enumerate(reported["sites"]):
        ledger = federation.home(index) / "ledger"
        assert not json.loads((ledger / "records.key").read_text())["keeps_public_splits"]
        assert reported["run"] in (ledger / "reservations.json").read_text()
        assert any(entry["entry"] == "Recovered" for entry in site["ledger export"]) == (index < 3)
    assert "layout" in tomllib.loads((federation.home(4) / "policy.toml").read_text())["data"]["tables"]["visits"]
    home = ServerHome(federation.folder / "server")
    with closing(open_store(home, home.read_config(), read_only=True)) as store:
        assert len(store.query("SELECT * FROM ledger_states")) == 5
        assert store.query("SELECT * FROM roster_members")
        assert store.query("SELECT * FROM run_labels")
        ((descriptor,),) = store.query("SELECT descriptor FROM committee_stages WHERE round = 3")
    assert RoundDescriptor.from_bytes(descriptor).noise_step is not None, "only protocol 3 quantises by the noise"


def test_migration_keeps_every_row(federation):
    assert_migration_keeps_rows(ServerHome(federation.folder / "server"), V0_4)


@pytest.mark.slow
def test_sites_report_the_same_studies_and_ledgers(federation):
    for index, released in enumerate(read_reported(federation)["sites"]):
        del released["ledger verify"]["path"]
        current = federation.describe_site(index)
        for study in (*released["site studies"], *current["site studies"]):
            del study["outputs"], study["learns"]  # their wording is not stable
            study["costs"] = [cost.partition(";")[0] for cost in study["costs"][:2]]  # without the explanations
        assert_includes(current, released)


@pytest.mark.slow
@pytest.mark.timeout(800)
@pytest.mark.parametrize(
    ("delay", "outdated"), [("minutes", None), ("years", None), ("minutes", "server"), ("minutes", "first_site")]
)
def test_agreement_run_finishes_on_the_same_rows(federation, released_rows, monkeypatch, delay, outdated):
    if delay == "minutes":
        set_clock_after_kill(federation, monkeypatch)
    versions = {outdated: V0_4.export()} if outdated else {}
    shown = finish_study(federation, rounds=4, **versions)

    for index, released in enumerate(released_rows):
        assert take_rows(federation, index) == {use: released[use] for use in ("trained", "evaluated")}, index
    current = describe_agreement_run(federation, shown)
    for key, released in json.loads((federation.folder / "resumed.json").read_text()).items():
        np.testing.assert_allclose(current[key], released, rtol=1e-3, err_msg=key)
    reported = read_reported(federation)
    assert_includes(federation.json(*reported["command"]), reported["output"])


@pytest.mark.slow
@pytest.mark.timeout(800)
@pytest.mark.parametrize("ledgers", ["kept", "lost"])
def test_new_study_uses_the_same_rows_and_units(federation, released_rows, ledgers):
    """A site that has lost its ledger's folder recovers from the state that 0.4.0 sealed, which has no mode."""
    reported = read_reported(federation)
    federation.start_server()
    federation.json("run", "stop", reported["run"], "--yes")
    for index in federation.sites:
        if ledgers == "lost":
            shutil.rmtree(federation.home(index) / "ledger")
        federation.start(index)
    for index in federation.sites if ledgers == "lost" else ():
        until((federation.home(index) / "ledger/ledger").exists)
        federation.json("ledger", "recover", "--splits", "secret", "--home", federation.home(index))
    run = federation.submit_study(SAMPLED, SPLIT_TASK, seed=3)
    # An approval tries training rows locally, also those that thinning drops. The run waits for the other sites.
    federation.approve(THINNED)
    tried = take_log(federation, THINNED, "trained")
    assert not set(tried) & set(released_rows[THINNED]["evaluated"])
    for index in set(federation.sites) - {THINNED}:
        federation.approve(index)
    run = federation.finish(run).id

    for index, released in enumerate(released_rows):
        rows = take_rows(federation, index)
        assert rows["evaluated"] == released["evaluated"], index
        assert set(rows["trained"]) <= set(released["trained"]), index
        assert count_units(federation, index, run) == released["units"], index
        charged = list_uses(federation.json("ledger", "export", "--home", federation.home(index)), "training")
        assert {use["round"] for use in charged if use["run"] == reported["run"]} == {1, 2, 3}
