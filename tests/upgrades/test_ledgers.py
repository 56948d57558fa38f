"""Every recorded ledger keeps its bytes, and the balance that its release computed."""

import json
import runpy
import shutil
from pathlib import Path

import pytest
from foedus.client_sdk.config import LedgerSettings
from foedus.client_sdk.connection.ledger_keeper import open_recovery
from foedus.client_sdk.policy.ledger.ledger import open_ledger
from foedus.client_sdk.storage.home import SiteHome
from release import each_release
from release_federation import invoke
from release_state import assert_includes

read_balance = runpy.run_path(str(Path(__file__).with_name("describe_balances.py")))["read_balance"]


@pytest.fixture
def balances(release, tmp_path):
    """Return the recorded balance of each site, by its home."""
    release.extract_sites(tmp_path)
    found = {tmp_path / home: json.loads(text) for home, text in release.read_snapshot("balances").items()}
    assert found.keys() == {path.parents[1] for path in tmp_path.rglob("ledger/ledger")}
    assert found
    return found


def check_balance(home, expected):
    assert expected
    assert_includes(read_balance(home), expected, str(home))


@each_release
@pytest.mark.sample("0.1.0", "0.4.0")
def test_balance_equals_that_of_the_release(balances):
    for home, expected in balances.items():
        stored = (home / "ledger/ledger").read_text()
        check_balance(home, expected)
        invoke("ledger", "verify", "--home", home)
        assert invoke("ledger", "export", "--home", home) == stored


@each_release
@pytest.mark.slow
def test_balance_survives_the_loss_of_the_members_and_of_the_ledger(balances):
    for path, expected in balances.items():
        home = SiteHome(path)
        shutil.rmtree(path / "ledger/members", ignore_errors=True)
        check_balance(path, expected)

        recovery = open_recovery(home, "federation", open_ledger(home, LedgerSettings()))
        state = recovery.sealer.seal(recovery.ledger.summarise())
        shutil.rmtree(path / "ledger")
        assert open_recovery(home, "federation", open_ledger(home, LedgerSettings())).catch_up(state)
        check_balance(path, expected)
