"""Archive four sites that joined without a task, and were killed in round 2 of 3. Runs under the release.

Usage: ``python write_code.py ARCHIVE``, in an empty folder. Clocks and keys are as in ``write_homes.py``.

The sites have the default policy. They have approved two versions of the task's code: one for a finished trial run, and
one for the interrupted study. In the folder ``code``, ``reported.json`` is as in ``write_studies.py``.
"""

import shutil
import sys
import tarfile
from pathlib import Path

import foedus
from foedus.cli import main
from foedus.server.commands import init
from foedus.simulations import local
from release_clock import set_clock_back
from release_studies import AUTOMATIC_TASK, PURPOSE
from write_homes import CERTIFICATE_SECONDS, anonymise, kill_server_after_updates
from write_studies import interrupt, start_federation

PLAN = f'name = "toy"\ntask = "toy"\nrounds = 3\nprivacy.target_epsilon = 4.0\n{PURPOSE}'


def write_federation():
    from release_automatic_task import task_for  # the server does without torch

    plan, task = Path("plan.toml"), Path(shutil.copy(AUTOMATIC_TASK, "toy.py"))
    plan.write_text(PLAN)
    with start_federation("code", 4) as federation:
        client = foedus.connect(federation.researcher)
        trial = client.submit(plan, task_for(index=0), source=foedus.pack_source("toy.py:task_for"), trial=True).id
        for index in federation.sites:
            federation.approve(index, "--with", f"index={index}")
        federation.finish(trial)
        task.write_text(task.read_text().replace("ReLU", "Tanh"))
        code = "--task", "toy.py:task_for", "--with", "index=0", "--operator", federation.researcher
        interrupt(federation, federation.json("run", "submit", plan, *code)["id"], ["run", "show", trial])


def write_archive(archive):
    init.AUTHORITY_SECONDS = 2 * CERTIFICATE_SECONDS
    local.FOEDUS[:] = [sys.executable, __file__]
    write_federation()
    with tarfile.open(archive, "w:xz", preset=9) as file:
        file.add("code", filter=anonymise)


if __name__ == "__main__":
    set_clock_back()
    if sys.argv[1] == "server":
        kill_server_after_updates(Path(sys.argv[3]).parent, round=2, count=2)
    if sys.argv[1] in ("server", "site"):
        main()
    else:
        write_archive(sys.argv[1])
