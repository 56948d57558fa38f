"""Archive federations whose processes were killed in mid-round. Runs under the release.

Usage: ``python write_homes.py ARCHIVE``, in an empty folder. All keys in the archive are throwaway test keys.

The processes run with their clocks set to 2020 and issue certificates for 200 years. Every stored deadline has
therefore passed already, and no certificate will expire.

Each run of ``INTERRUPTED`` is recorded in ``NAME-sqlite`` and in ``NAME-postgres``. Such a folder holds::

    server/, site-0/ ... site-4/    the homes
    backup.tar or dump.sql          the killed server's backup (SQLite), or the output of pg_dump
    reported.json                   what the release reported about the finished runs and the ledgers, and predictions

An earlier run has finished in each federation, and in those of the committee run also a tabular run with DP.
"""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tarfile
from contextlib import contextmanager
from pathlib import Path

from foedus.cli import main
from foedus.server.commands import init
from foedus.server.storage.database import Store
from foedus.server.storage.database.schema import PARTICIPATIONS
from foedus.simulations import local
from release import ROOT
from release_clock import START_OF_2020, set_clock_back
from release_federation import INTERRUPTED, Federation, invoke
from services import Postgres

CERTIFICATE_SECONDS = 200 * 365 * 86_400
SITES = range(5)


def anonymise(member):
    if "__pycache__" in member.name:
        return None
    if member.isfile():
        content = Path(member.name).read_bytes()
        for path in (Path.cwd(), Path(sys.prefix), Path(local.__file__).parents[1], ROOT):
            assert bytes(path) not in content, f"{member.name} contains {path}"
    return member.replace(uid=0, gid=0, uname="", gname="", mtime=START_OF_2020, deep=False)


def kill_server_after_updates(folder, *, round, count):
    """Kill this process once it has accepted ``count`` updates of a round, and every site has stored its own.

    The file ``order`` in the federation's folder will name the run.
    """
    transaction, order = Store.transaction, folder / "order"

    def is_due(store):
        if not order.exists():
            return False
        run = order.read_text()
        if len(store.select(PARTICIPATIONS, "site", run=run, round=round, phase="train", verdict="accepted")) < count:
            return False
        started = [folder / log.stem for log in folder.glob("site-*.log")]
        return all((home / "outbox" / f"{run}-{round}.update").exists() for home in started)

    @contextmanager
    def transaction_then_kill(store, name, *arguments, **options):
        with transaction(store, name, *arguments, **options) as database:
            yield database
        if is_due(store):
            os.kill(os.getpid(), signal.SIGKILL)

    Store.transaction = transaction_then_kill


def interrupt(folder, name, database):
    folder.mkdir()
    with Federation(folder, settings={"certificate_seconds": CERTIFICATE_SECONDS}, database=database) as federation:
        invoke("server", "operator", folder / "server")
        federation.start_server()
        for index in SITES:
            federation.enrol(index)
            federation.add_table(index)
            federation.start(index)
        federation.sign_roster()
        finished = [federation.finish(federation.submit_plan(sites=5, rounds=2, seed=2)).id]
        if name == "committee":
            finished.append(federation.finish(federation.submit_tabular()).id)
        reported = {"runs": {run: federation.json("run", "show", run) for run in finished}}
        if name == "committee":
            reported["predictions"] = federation.predict(finished[-1])
        (folder / "order").write_text(federation.submit_plan(**INTERRUPTED[name], sites=5, rounds=4))
        assert federation.processes["server"].wait(600) == -signal.SIGKILL
        for process in federation.processes:
            federation.kill(process)
        reported["ledgers"] = [federation.json("ledger", "show", "--home", federation.home(index)) for index in SITES]
    (folder / "reported.json").write_text(json.dumps(reported))
    for path in folder.iterdir():
        if path.is_file() and path.name not in ("reported.json", "roster.key"):
            path.unlink()


def dump(postgres, url, path):
    """Write a dump that the oldest supported PostgreSQL can load."""
    text = subprocess.check_output([postgres.binaries / "pg_dump", "--no-owner", "--inserts", url], text=True)
    path.write_text(re.sub(r"(?m)^(\\(un)?restrict |SET transaction_timeout|-- Dumped ).*\n", "", text))


def write_archive(archive):
    init.AUTHORITY_SECONDS = 2 * CERTIFICATE_SECONDS
    local.FOEDUS[:] = [sys.executable, __file__]
    with Postgres() as postgres:
        for name in INTERRUPTED:
            interrupt(folder := Path(f"{name}-sqlite"), name, None)
            shutil.copytree(folder / "server", f"{name}-copy")  # opening the database would replay its log
            invoke("server", "backup", folder / "backup.tar", f"{name}-copy")
            interrupt(folder := Path(f"{name}-postgres"), name, url := postgres.create_database())
            dump(postgres, url, folder / "dump.sql")
    with tarfile.open(archive, "w:xz", preset=9) as file:
        for folder in sorted([*Path().glob("*-sqlite"), *Path().glob("*-postgres")]):
            file.add(folder, filter=anonymise)


if __name__ == "__main__":
    set_clock_back()
    if sys.argv[1] == "server":
        kill_server_after_updates(Path(sys.argv[3]).parent, round=3, count=3)
    if sys.argv[1] in ("server", "site"):
        main()
    else:
        write_archive(sys.argv[1])
