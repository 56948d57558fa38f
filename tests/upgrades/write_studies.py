"""Archive federations that were killed in round 2 of a signed study. Runs under the release.

Usage: ``python write_studies.py ARCHIVE``, in an empty folder. Clocks and keys are as in ``write_homes.py``.

A researcher signs every study, and every site approves it. The archive has two folders::

    homomorphic/    three sites; a finished exact analysis, and an interrupted homomorphic run
    tuned/          five sites with budgets per person; a finished run with shared noise, and an interrupted committee
                    run with tune = "auto"

In each, ``reported.json`` holds the release's own output. DP-SGD cannot be seeded, so the release also finishes a copy
of the tuned run, and ``resumed.json`` holds the results that the stored updates determine.
"""

import json
import shutil
import signal
import sqlite3
import sys
import tarfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import foedus
from foedus.cli import main
from foedus.server.commands import init
from foedus.simulations import local
from release_clock import set_clock_back
from release_federation import TASK, invoke
from release_studies import ANALYSIS, HOMOMORPHIC, PRIVATE_TASK, SHARED_NOISE, TUNED, StudyFederation
from write_homes import CERTIFICATE_SECONDS, anonymise, kill_server_after_updates

PRIVATE_POLICY = """
protections = ["masks", "committee"]
secure.shared_noise = true
max_epsilon = 12.0
datasets.site.unit = "person"
"""
HOMOMORPHIC_POLICY = 'protections = ["none", "masks", "homomorphic"]\n'


@contextmanager
def start_federation(name, num_sites, task=None, policy=""):
    """Start a federation. Without a task, its sites have the default policy."""
    folder = Path("running", name)
    folder.mkdir(parents=True)
    with StudyFederation(folder, settings={"certificate_seconds": CERTIFICATE_SECONDS}) as federation:
        invoke("server", "operator", folder / "server")
        federation.start_server()
        federation.enrol_researcher()
        for index in range(num_sites):
            if task:
                federation.enrol(index, task, f'approve_studies = true\nsubmitters = ["researcher"]\n{policy}')
            else:
                federation.join(index)
            federation.start(index)
        federation.sign_roster()
        yield federation


def checkpoint_database(folder):
    """Empty the server's write-ahead log, whose earlier ledger states are encrypted and do not compress."""
    with closing(sqlite3.connect(folder / "server/state/foedus.db")) as database:
        database.execute("PRAGMA wal_checkpoint(TRUNCATE)")


def interrupt(federation, run, command=()):
    """Kill all processes in mid-round, and copy the homes. ``command`` shows the earlier study, if any."""
    reported = {"run": run, "command": command, "output": command and federation.json(*command)}
    (federation.folder / "order").write_text(run)
    federation.approve_everywhere()
    assert federation.processes["server"].wait(600) == -signal.SIGKILL
    for name in federation.processes:
        federation.kill(name)
    copy = Path(federation.folder.name)
    for name in (*federation.processes, "researcher"):
        shutil.copytree(federation.folder / name, copy / name)
    checkpoint_database(copy)
    shutil.copy(federation.roster_key, copy)
    reported["sites"] = [federation.describe_site(index) for index in federation.sites]
    (copy / "reported.json").write_text(json.dumps(reported))
    (federation.folder / "order").unlink()


def write_homomorphic():
    with ThreadPoolExecutor() as pool, start_federation("homomorphic", 3, TASK, HOMOMORPHIC_POLICY) as federation:
        for index in federation.sites:
            federation.add_table(index)
            federation.json("site", "data", "allow-exact", "linear", "--home", federation.home(index))
        path = federation.folder / "analysis.toml"
        path.write_text(ANALYSIS)
        analysis = pool.submit(foedus.connect(federation.researcher).analyse, path)
        query = federation.approve_everywhere()
        analysis.result()
        interrupt(federation, federation.submit_study(HOMOMORPHIC, TASK, seed=1), ["analytics", "show", query])


def write_tuned():
    with start_federation("tuned", 5, PRIVATE_TASK, PRIVATE_POLICY) as federation:
        shared = federation.submit_study(SHARED_NOISE, PRIVATE_TASK, seed=1)
        federation.approve_everywhere()
        federation.finish(shared)
        run = federation.submit_study(TUNED, PRIVATE_TASK, seed=2)
        interrupt(federation, run, ["run", "show", shared])
        federation.start_server()
        for index in federation.sites:
            federation.start(index)
        resumed = federation.describe_tuned_run(federation.finish(run))
    Path("tuned/resumed.json").write_text(json.dumps(resumed))


def write_archive(archive):
    init.AUTHORITY_SECONDS = 2 * CERTIFICATE_SECONDS
    local.FOEDUS[:] = [sys.executable, __file__]
    write_homomorphic()
    write_tuned()
    with tarfile.open(archive, "w:xz", preset=9) as file:
        for name in ("homomorphic", "tuned"):
            file.add(name, filter=anonymise)


if __name__ == "__main__":
    set_clock_back()
    if sys.argv[1] == "server":
        kill_server_after_updates(Path(sys.argv[3]).parent, round=2, count=2)
    if sys.argv[1] in ("server", "site"):
        main()
    else:
        write_archive(sys.argv[1])
