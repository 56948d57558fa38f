"""Archive five sites that were killed in round 3 of an ``agreement`` run on a committee. Runs under release 0.4.0.

Usage: ``python write_splits.py ARCHIVE``, in an empty folder. Clocks and keys are as in ``write_homes.py``.

Each site has a budget, and splits its records by one function of ``release_split_task.SPLITS``. The first three have
secret splits. They lost their ledgers after an earlier study, and recovered them from the server. The last site also
has a table with several rows per person. Beside the homes, the folder ``agreement`` holds::

    reported.json   the release's own output, as in ``write_studies.py``
    rows.json       the rows that each site trained and evaluated on, and its number of privacy units
    resumed.json    the results with which the release finished a copy of the run
"""

import json
import shutil
import sys
import tarfile
from pathlib import Path

from foedus.cli import main
from foedus.server.commands import init
from foedus.simulations import local
from release_clock import set_clock_back
from release_splits import AGREEMENT, SPLIT_TASK, count_units, describe_agreement_run, run_sampled_study, take_rows
from release_studies import StudyFederation
from scraping import wait_for
from write_homes import CERTIFICATE_SECONDS, anonymise
from write_interrupted_runs import kill_server_after_updates
from write_studies import interrupt, start_federation

FOLDER = Path("agreement")
POLICY = """
protections = ["masks", "committee"]
datasets.toy.max_epsilon = 12.0
"""


def add_visits(federation, index):
    home = federation.home(index).resolve()
    lines = (f"P{row // 2},{20 + row % 60},{('no', 'yes')[row % 6 == 1]}\n" for row in range(200))
    (home / "visits.csv").write_text("patient,days,relapse\n" + "".join(lines))
    options = ("--columns", "days,relapse", "--person", "patient", "--home", home)
    federation.json("site", "data", "add", home / "visits.csv", *options)
    policy = home / "policy.toml"
    policy.write_text(policy.read_text().replace(f"{home}/", ""))  # the home can now be moved


def lose_and_recover_ledger(federation, index):
    ledger = federation.home(index) / "ledger/ledger"
    federation.terminate(f"site-{index}")
    shutil.rmtree(ledger.parent)
    federation.start(index)
    wait_for(lambda: ledger.exists() and '"Recovered"' in ledger.read_text(), 300)


def write_federation():
    with start_federation(FOLDER.name, 5, SPLIT_TASK, POLICY) as federation:
        sites = federation.sites
        add_visits(federation, 4)
        sampled = run_sampled_study(federation, seed=1)
        units = [count_units(federation, index, sampled) for index in sites]
        for index in range(3):
            lose_and_recover_ledger(federation, index)
        run = federation.submit_study(AGREEMENT, SPLIT_TASK, seed=2)
        interrupt(federation, run, ["run", "show", sampled])
        rows = [take_rows(StudyFederation(FOLDER), index) for index in sites]

        federation.start_server()
        for index in sites:
            take_rows(federation, index)
            federation.start(index)
        resumed = describe_agreement_run(federation, federation.finish(run))
        assert [take_rows(federation, index) for index in sites] == rows
    (FOLDER / "rows.json").write_text(json.dumps([rows[index] | {"units": units[index]} for index in sites]))
    (FOLDER / "resumed.json").write_text(json.dumps(resumed))


def write_archive(archive):
    init.AUTHORITY_SECONDS = 2 * CERTIFICATE_SECONDS
    local.FOEDUS[:] = [sys.executable, __file__]
    write_federation()
    with tarfile.open(archive, "w:xz", preset=9) as file:
        file.add(FOLDER, filter=anonymise)


if __name__ == "__main__":
    set_clock_back()
    if sys.argv[1] == "server":
        kill_server_after_updates(Path(sys.argv[3]).parent, round=3, count=3)
    if sys.argv[1] in ("server", "site"):
        main()
    else:
        write_archive(sys.argv[1])
