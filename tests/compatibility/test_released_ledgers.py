"""The ledgers in the releases' recorded homes keep their bytes and their balance, also through a recovery."""

import json
import shutil
import tarfile
from functools import partial

import pytest
from foedus.client_sdk.config import LedgerSettings
from foedus.client_sdk.connection.ledger_keeper import open_recovery
from foedus.client_sdk.policy.ledger.ledger import open_ledger
from foedus.client_sdk.storage.home import SiteHome
from release import V0_1, each_release
from release_federation import invoke

pytestmark = pytest.mark.slow

SHOW = """
import sys
from foedus.cli import root
for home in sys.argv[1:]:
    root(["ledger", "show", "--json", "--home", home], standalone_mode=False)
"""


def read_balances(output, *, has_guarantees):
    """Return the figures of 'ledger show'. Release 0.1.0 states no guarantees."""
    balances = []
    for row in json.loads(output)["data"]:
        balances += [row["dataset"], row["price"]["epsilon"], row["rounds_left"], row["num_charges"]]
        for one in (row, *row["runs"]) if has_guarantees else ():
            balances += [one["guarantee"]["training_epsilon"], one["guarantee"]["held_out_epsilon"]]
    return balances


def extract_sites(release, folder):
    """Return the first site of each recorded federation."""
    for path in release.recorded.glob("*.tar.xz"):
        with tarfile.open(path) as archive:
            archive.extraction_filter = getattr(tarfile, "tar_filter", None)  # added in Python 3.11.4
            archive.extractall(folder, [member for member in archive if "site-0" in member.name])  # noqa: S202
    return [SiteHome(path.parents[1]) for path in sorted(folder.rglob("site-0/ledger/ledger"))]


@each_release
def test_balance_equals_that_of_the_release(release, tmp_path):
    homes = extract_sites(release, tmp_path)
    outputs = release.export().python("-P", "-c", SHOW, *(home.path for home in homes)).splitlines()
    read = partial(read_balances, has_guarantees=release is not V0_1)
    assert homes
    for home, output in zip(homes, outputs, strict=True):
        expected = read(output)
        assert expected
        assert read(invoke("ledger", "show", "--json", "--home", home.path)) == expected
        assert invoke("ledger", "export", "--home", home.path) == (home.path / "ledger/ledger").read_text()

        recovery = open_recovery(home, "federation", open_ledger(home, LedgerSettings()))
        state = recovery.sealer.seal(recovery.ledger.summarise())
        shutil.rmtree(home.path / "ledger")
        assert open_recovery(home, "federation", open_ledger(home, LedgerSettings())).catch_up(state)
        assert read(invoke("ledger", "show", "--json", "--home", home.path)) == expected
