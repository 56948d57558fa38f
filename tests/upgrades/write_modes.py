"""Archive signed DP-SGD studies under each mode of secure aggregation. Runs under the release.

Usage: ``python write_modes.py ARCHIVE``, in an empty folder. Clocks and keys are as in ``write_homes.py``.

The archive has a folder for each mode. One run of that mode has finished, and another was killed in round 2 of 3, once
every site had sent its update. ``reported.json`` is as in ``write_studies.py``.
"""

import os
import signal
import sqlite3
import sys
import tarfile
from contextlib import closing, contextmanager
from pathlib import Path

from foedus.cli import main
from foedus.server.commands import init
from foedus.server.storage.database import Store
from foedus.simulations import local
from release_clock import set_clock_back
from release_studies import AUTOMATIC_TASK
from write_homes import CERTIFICATE_SECONDS, anonymise
from write_studies import interrupt, start_federation

NUM_SITES = 5
POLICY = """
protections = ["masks", "committee"]
max_epsilon = 20.0
"""
PRIVATE = """
training = { steps = 10, batch_size = 30, learning_rate = 0.5 }
privacy = { unit = "example", target_epsilon = 3.0 }
evaluation.every = 0
"""
MODES = {
    "masks": "",
    "committee": 'aggregator = { name = "agreement", f = 1 }',
}
SENT = "SELECT run, round FROM trainings UNION SELECT run, round FROM contributions"


def kill_server_after_uploads(folder):
    transaction, order = Store.transaction, folder / "order"

    def has_sent(home):
        with closing(sqlite3.connect(home / "sums/sums.sqlite", timeout=60)) as store:
            return (order.read_text(), 2) in store.execute(SENT).fetchall()

    @contextmanager
    def transaction_then_kill(store, name, *arguments, **options):
        with transaction(store, name, *arguments, **options) as database:
            yield database
        if order.exists() and all(has_sent(folder / f"site-{index}") for index in range(NUM_SITES)):
            os.kill(os.getpid(), signal.SIGKILL)

    Store.transaction = transaction_then_kill


def write_mode(mode):
    settings = f'protection = "{mode}"\n{MODES[mode]}{PRIVATE}'
    with start_federation(mode, NUM_SITES, AUTOMATIC_TASK, POLICY) as federation:
        earlier = federation.submit_study(f"rounds = 2\n{settings}", AUTOMATIC_TASK, seed=1)
        federation.approve_everywhere()
        federation.finish(earlier)
        run = federation.submit_study(f"rounds = 3\n{settings}", AUTOMATIC_TASK, seed=2)
        interrupt(federation, run, ["run", "show", earlier])


def write_archive(archive):
    init.AUTHORITY_SECONDS = 2 * CERTIFICATE_SECONDS
    local.FOEDUS[:] = [sys.executable, __file__]
    for mode in MODES:
        write_mode(mode)
    with tarfile.open(archive, "w:xz", preset=9) as file:
        for mode in MODES:
            file.add(mode, filter=anonymise)


if __name__ == "__main__":
    set_clock_back()
    if sys.argv[1] == "server":
        kill_server_after_uploads(Path(sys.argv[3]).parent)
    if sys.argv[1] in ("server", "site"):
        main()
    else:
        write_archive(sys.argv[1])
