"""What runs in each process of a job: ``python -m foedus.client_sdk.cluster.jobs.rank JOB_FOLDER``.

A rank knows the job folder and the store, no server and no credentials. It ends with its agent, whatever ends that.
"""

from __future__ import annotations

import os
import sys
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import NoReturn

import torch
import torch.distributed as dist

from ....core import logs
from ..elastic.control import ControlStore
from ..elastic.heartbeat import EXIT_ORPHANED, RankHeartbeat, exit_with_parent, write_stacks_on_request
from ..elastic.job_folder import JobFolder
from ..elastic.processes import RankEnv
from ..elastic.rank import RankContext
from ..elastic.restarts import classify_failure
from ..elastic.store import STORE_LOST, join_store

EXIT_FAILED = 1
LINGER_SECONDS = 20.0
MAX_FRAMES = 32


def run_rank(path: Path, perform: Callable[[RankContext], None]) -> NoReturn:
    """Be a rank of the job in ``path`` and end: with status 0 once ``perform`` has returned on every rank."""
    place = RankEnv.from_environment(os.environ)
    exit_with_parent(place.parent)
    folder = JobFolder(path)
    write_stacks_on_request(folder.stacks(place.rank))
    try:
        control = ControlStore(join_store(place.store))
        lifeline = RankHeartbeat(control.clone(), place, folder)
        lifeline.start()
        generation = control.generation()
    except STORE_LOST:
        os._exit(EXIT_ORPHANED)
    if generation is None or generation.number != place.generation:
        os._exit(EXIT_ORPHANED)
    try:
        local = folder.job()
        logs.configure("info" if place.rank == 0 else "warning")  # what all do, one rank tells
        with _process_group(control, place, local.job.settings.collective_timeout_seconds):
            perform(RankContext(place, generation, local, folder, lifeline))
    except BaseException as error:  # noqa: BLE001  (whatever the task's own code raises)
        _give_up(control, place, folder, error)
    sys.stdout.flush()
    os._exit(0)  # nothing that a task has left running keeps the others waiting


@contextmanager
def _process_group(control: ControlStore, place: RankEnv, timeout_seconds: float) -> Iterator[None]:
    """All ranks connected. They start at different times, so the timeout counts from when all are there."""
    cuda = torch.cuda.is_available()
    if cuda and place.local_rank < torch.cuda.device_count():  # more ranks are no fault where the task needs no GPU
        torch.cuda.set_device(place.local_rank)
    control.wait_for_ranks(place.generation, place.world_size)
    dist.init_process_group(
        "cpu:gloo,cuda:nccl" if cuda else "gloo",
        store=control.group_store(place.generation),
        rank=place.rank,
        world_size=place.world_size,
        timeout=timedelta(seconds=timeout_seconds),
    )
    yield
    dist.barrier()
    dist.destroy_process_group()


def _give_up(control: ControlStore, place: RankEnv, folder: JobFolder, error: BaseException) -> NoReturn:
    """Tell the client why, and stay until it has looked at the others."""
    with suppress(OSError), folder.stacks(place.rank).open("a") as file:
        file.writelines(["Gave up (most recent call last):\n", *traceback.format_tb(error.__traceback__)])
    frames = [f"{Path(f.filename).name}:{f.lineno} {f.name}" for f in traceback.extract_tb(error.__traceback__)]
    try:
        control.fail(place.generation, classify_failure(error, place.rank, frames[-MAX_FRAMES:]))
    except STORE_LOST:
        os._exit(EXIT_ORPHANED)
    time.sleep(LINGER_SECONDS)
    os._exit(EXIT_FAILED)


def main() -> NoReturn:
    """Do what ``job.json`` says."""
    run_rank(Path(sys.argv[1]), dispatch_job)


def dispatch_job(rank: RankContext) -> None:
    """What the job's kind asks for; the others are not imported."""
    match rank.local.job.kind:
        case "probe":
            from .probe import run_probe_job as work
        case "profile":
            from .timeline import run_profile_job as work
        case _:
            from .train import train_or_evaluate as work
    work(rank)


if __name__ == "__main__":
    main()
