"""The agent on each node of a Slurm job that a site has submitted. Its arguments are ``ADDRESS FOLDER COMMAND...``.

It serves one session and exits with it, so the nodes are released even if the site has crashed. It reads the jobs from
the site's home instead of the store, because any node may run rank 0, which needs the job's files and checkpoint key.
"""

from __future__ import annotations

import logging
import os
import signal
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from ...client_sdk.cluster.elastic.agent import run_machine_agent
from ...client_sdk.cluster.elastic.control import ControlStore
from ...client_sdk.cluster.elastic.job_folder import DumpArchiver, JobFolder, LocalJob
from ...client_sdk.cluster.elastic.launch import describe_local_machine
from ...client_sdk.cluster.elastic.store import STORE_LOST, is_open, join_store
from ...client_sdk.config.devices.visibility import avoid_missing_compiler
from ...client_sdk.storage.home import SiteHome
from ...core import logs
from ...core.files import private_folder

log = logging.getLogger("foedus.extensions.slurm.agent")  # this module runs as __main__

SILENCE_SECONDS = 300  # without a reply from the store; a machine that loses power does not close its connections


def assign_device(local: LocalJob, environment: Mapping[str, str]) -> LocalJob:
    """Use GPUs if Slurm has allocated any, whatever the site's own machine has."""
    device = "cpu"
    if environment.get("SLURM_GPUS_ON_NODE", "0") != "0":
        device = "cuda"
    return local.model_copy(update={"job": local.job.model_copy(update={"device": device})})


def serve_session(address: str, allocation: Path, command: Sequence[str]) -> None:
    """Run ranks until the session ends or SIGTERM has drained this node. ``allocation`` is in the session's folder."""
    leaving = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: leaving.set())
    signal.alarm(SILENCE_SECONDS)
    session = JobFolder(allocation.parent)
    first = session.job()
    control = ControlStore(join_store(address))
    machine = describe_local_machine(first.job.layout, first.job.settings)
    folder = JobFolder(private_folder(allocation / machine.id))
    written = 0

    def update_job() -> None:
        nonlocal written
        signal.alarm(SILENCE_SECONDS)
        while control.count_jobs() > written:
            session.refresh()
            local = session.job()
            folder.write_job(assign_device(local, os.environ))
            written = local.job.number

    archiver = DumpArchiver(folder, SiteHome(first.base_folder).cluster / "dumps", machine.id)
    control.join(machine)
    run_machine_agent(
        control,
        address,
        machine,
        folder,
        keep_dumps=archiver,
        leaving=leaving.is_set,
        update_job=update_job,
        command=command,
    )


def main() -> None:
    """Serve the session that the command line names."""
    address, folder, *command = sys.argv[1:]
    logs.configure("info")
    avoid_missing_compiler(os.environ)
    if not is_open(address):
        hint = "if the site is running, set cluster.address to an address that this node can reach"
        logs.log_event(log, "site_not_reached", logging.ERROR, address=address, hint=hint)
        sys.exit(1)
    with suppress(STORE_LOST):
        serve_session(address, Path(folder), command)


if __name__ == "__main__":
    main()
