"""The ``foedus`` command with a server that fails on order: ``python faulty_server.py server up HOME``.

A step is a change of the stored state: a commit, or the writing, renaming or deletion of a file. Steps have names
without run IDs or site names, such as "closing round" or "round 2: recording KEYS #3", so a name does not depend on the
order in which sites respond. ``HOME.steps`` lists the steps of the latest run or query.

``HOME.order`` holds JSON with a ``step`` and the ``fault`` that follows it: the name of a signal, or a number of
seconds for which to block the event loop. A name without a number selects the step's next occurrence, and the prefix
"before " selects the moment before a commit, in any round unless it names one. The server then deletes the file.
"""

import json
import os
import re
import signal
import sys
import threading
import time
from collections import Counter
from contextlib import contextmanager
from pathlib import Path

from foedus.cli import main
from foedus.privacy.committee.member.locks import StageLocks
from foedus.privacy.secagg.crypto.signing import Kind
from foedus.server.storage.database import Store
from foedus.server.storage.secagg import SecAggRecords

RENAMINGS = {
    r"^recording \S+ in run .*, (\w+)$": r"recording the \1 response",
    r"^asking for run .*, (\w+)$": r"asking to \1",
    r"^settling .*": "recording a response",
    r"^storing a signature .*": "storing a signature",
    r" (of|for) run .*| (in|of) round .*": "",
    r"\b(round|run|query) \S+": r"\1",
}
# These only inform the operator, and their number depends on timing.
IGNORED = ("explaining run", "describing query", "recording timelines and traffic", "recording a notice")
BLOB = re.compile("[0-9a-f]{64}")
ROUND_RESULT = re.compile(r"-(model|state|aggregator)\.part$")  # the initial model precedes the run's steps


def spin(seconds):
    ends = time.monotonic() + seconds
    while time.monotonic() < ends:
        pass


class Steps:
    """Names and logs the server's steps, and injects the ordered fault."""

    def __init__(self, home):
        self.order, self.log = Path(f"{home}.order"), Path(f"{home}.steps")
        self.counts, self.round, self.kind, self.message = Counter(), 1, "", ""
        self.lock = threading.RLock()  # no other thread may log a step after the fatal one

    def name_transaction(self, name):
        if name in ("creating a run", "creating a query"):
            self.counts, self.round = Counter(), 1
            self.log.write_text("")
        if found := re.search(r"round (\d+)", name):
            self.round = int(found[1])
        if name.startswith("recording a message"):
            return self.message
        for pattern, replacement in RENAMINGS.items():
            name = re.sub(pattern, replacement, name)
        return name

    def add_round(self, name):
        return name if self.round == 1 else f"round {self.round}: {name}"

    def record(self, name):
        if name in IGNORED:
            return
        with self.lock:
            name = self.add_round(name)
            self.counts[name] += 1
            with self.log.open("a") as log:
                log.write(f"{name}\n")
            self.obey(name, f"{name} #{self.counts[name]}")

    def obey(self, *names, db=None):
        with self.lock:
            if not self.order.exists():
                return
            order = json.loads(self.order.read_text())
            if order["step"] not in names:
                return
            self.order.unlink()
        if db is not None:
            db.execute("SELECT 1").fetchall()  # sends the queued statements
        if isinstance(order["fault"], str):
            os.kill(os.getpid(), signal.Signals[order["fault"]])
        else:
            threading.Thread(target=spin, args=(order["fault"],)).start()
            spin(order["fault"])

    def watch_database(self):
        real_transaction, real_append = Store.transaction, SecAggRecords.append

        @contextmanager
        def transaction(store, name):
            with real_transaction(store, name) as db:
                step = self.name_transaction(name)
                yield db
                self.obey(f"before {step}", f"before {self.add_round(step)}", db=db)
            self.record(step)

        def append(records, work, attempt, message, words=None):
            if message is None:
                self.message = f"closing {self.kind}"
            else:
                self.kind = Kind(message[0]).name
                self.message = f"recording {self.kind}"
            real_append(records, work, attempt, message, words)

        Store.transaction, SecAggRecords.append = transaction, append

    def watch_files(self):
        real_replace, real_unlink, real_lock = os.replace, os.unlink, StageLocks.lock

        def replace(source, target):
            is_upload = "inbox" in Path(target).parts
            if is_upload:
                self.record("writing an upload")
            elif Path(target).name.endswith("-model.part"):  # stands for all temporary files, which a restart deletes
                self.record("writing the model")
            real_replace(source, target)
            if is_upload:
                self.record("storing an upload")
            elif ROUND_RESULT.search(str(source)):
                self.record("storing a blob")

        def unlink(path, *, dir_fd=None):
            real_unlink(path, dir_fd=dir_fd)
            if dir_fd is not None:  # called by rmtree
                self.record("emptying a folder")
            elif BLOB.fullmatch(Path(path).name):
                self.record("deleting a blob")

        def lock(*arguments):
            real_lock(*arguments)
            self.record("locking a committee stage")

        os.replace, os.unlink, StageLocks.lock = replace, unlink, lock


def serve():
    steps = Steps(sys.argv[-1])
    steps.watch_database()
    steps.watch_files()
    main()


if __name__ == "__main__":
    serve()
