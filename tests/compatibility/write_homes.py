"""Archive the homes of a server and five sites that were killed in a masked round. Runs under the release.

Usage: ``python write_homes.py ARCHIVE``, in an empty folder. All keys in the archive are throwaway test keys.

The processes run with their clocks set to 2020 and issue certificates for 200 years. Every stored deadline has
therefore passed already, and no certificate will expire.
"""

import os
import signal
import sys
import tarfile
import time
from contextlib import contextmanager
from pathlib import Path

from foedus.cli import main
from foedus.privacy import anonymous
from foedus.server import init
from foedus.server.store import Store
from foedus.simulations import local
from release import ROOT
from release_clock import START_OF_2020, set_clock_back
from release_federation import MASKS, Federation, invoke

CERTIFICATE_SECONDS = 200 * 365 * 86_400
MASKED_UPDATES = "SELECT COUNT(*) FROM secure_messages WHERE round = 2 AND hex(substr(message, 1, 1)) = '07'"


def kill_server_after_two_masked_updates():
    transaction = Store.transaction

    @contextmanager
    def transaction_then_kill(store, name):
        with transaction(store, name) as database:
            yield database
        if name.startswith("recording a message") and store.query(MASKED_UPDATES)[0][0] == 2:
            os.kill(os.getpid(), signal.SIGKILL)

    Store.transaction = transaction_then_kill


def anonymise(member):
    if "__pycache__" in member.name:
        return None
    if member.isfile():
        content = Path(member.name).read_bytes()
        for path in (Path.cwd(), Path(sys.prefix), Path(local.__file__).parents[1], ROOT):
            assert bytes(path) not in content, f"{member.name} contains {path}"
    return member.replace(uid=0, gid=0, uname="", gname="", mtime=START_OF_2020, deep=False)


def write_homes(archive):
    init.AUTHORITY_SECONDS = 2 * CERTIFICATE_SECONDS
    anonymous.LIFETIME_SECONDS = CERTIFICATE_SECONDS
    local.FOEDUS[:] = [sys.executable, __file__]
    with Federation(Path(), settings={"certificate_seconds": CERTIFICATE_SECONDS}) as federation:
        invoke("server", "operator", "server")
        federation.start_server()
        for index in range(5):
            federation.enrol(index)
            federation.start(index)
        federation.sign_roster()
        federation.submit_plan(MASKS, sites=5, rounds=3, seed=1)
        assert federation.processes["server"].wait(120) == -signal.SIGKILL
        time.sleep(1)  # the other sites finish masking
        for name in federation.processes:
            federation.kill(name)
    with tarfile.open(archive, "w:xz") as file:
        for name in (*federation.processes, "roster.key"):
            file.add(name, filter=anonymise)


if __name__ == "__main__":
    set_clock_back()
    if sys.argv[1] in ("server", "site"):
        kill_server_after_two_masked_updates()
        main()
    else:
        write_homes(sys.argv[1])
