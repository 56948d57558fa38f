"""Archive four sites that were killed in round 30 of 31 of the quickstart's plan. Runs under the release.

Usage: ``python write_automatic.py ARCHIVE``, in an empty folder. Clocks and keys are as in ``write_homes.py``.

The first site has adapted the model of an earlier study. Beside the homes, the folder ``automatic`` holds::

    reported.json         the release's own output, as in ``write_studies.py``
    resumed.json          the results with which the release finished a copy of the run
    adapted.safetensors   the adapted model
    scores.json           the release's evaluation of that model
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
from release_studies import AUTOMATIC, AUTOMATIC_TASK
from write_homes import CERTIFICATE_SECONDS, anonymise, kill_server_after_updates
from write_studies import interrupt, start_federation

FOLDER = Path("automatic")
ADAPTED = "adapted.safetensors"
POLICY = """
protections = ["masks", "committee"]
small_sums = true
max_epsilon = 20.0
"""


def write_federation():
    with start_federation(FOLDER.name, 4, AUTOMATIC_TASK, POLICY) as federation:
        earlier = federation.submit_study(f"rounds = 3\n{AUTOMATIC}", AUTOMATIC_TASK, seed=1)
        federation.approve_everywhere()
        federation.finish(earlier)
        federation.json("site", "adapt", earlier, "--out", ADAPTED, "--home", federation.home(0))
        scores = federation.json("site", "evaluate", "--model", ADAPTED, "--home", federation.home(0))

        run = federation.submit_study(AUTOMATIC, AUTOMATIC_TASK, seed=2)
        interrupt(federation, run, ["run", "show", earlier])
        federation.start_server()
        for index in federation.sites:
            federation.start(index)
        resumed = federation.describe_tuned_run(federation.finish(run))
    shutil.copy(ADAPTED, FOLDER)
    (FOLDER / "scores.json").write_text(json.dumps(scores))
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
        kill_server_after_updates(Path(sys.argv[3]).parent, round=30, count=2)
    if sys.argv[1] in ("server", "site"):
        main()
    else:
        write_archive(sys.argv[1])
