"""Entry point of a rank process: ``python -m foedus.client_sdk.cluster.jobs.rank JOB_FOLDER``.

A rank is given the job folder and the store address, but no server address or credentials. It runs each job
that appears in the folder. It exits with the agent that started it, or when a restart replaces its generation (one
launch of all ranks).
"""

from __future__ import annotations

import gc
import logging
import os
import signal
import sys
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import NoReturn

import torch
import torch.distributed as dist

from ....core import logs
from ....core.class_names import use_labels
from ....core.parameters import use_parameters
from ....models.base_state import BaseState, use_base_state
from ...config.data_rules import use_data_rules
from ...data.cache import read_data_once
from ...storage.source.importer import unload_tasks
from ..collective_errors import run_on_rank_0
from ..elastic.control import ControlStore
from ..elastic.heartbeat import EXIT_ORPHANED, RankHeartbeat, write_stacks_on_request
from ..elastic.job_folder import JobFolder, JobResult, LocalJob
from ..elastic.processes import RankEnv
from ..elastic.rank import RankContext, ResidentState
from ..elastic.restarts import classify_failure
from ..elastic.store import STORE_LOST, join_store
from .isolation import begin_job, end_job

log = logging.getLogger("foedus.client_sdk.cluster.jobs.rank")  # this module runs as __main__

EXIT_FAILED = 1
EXIT_TERMINATED = 128 + signal.SIGTERM
POLL_SECONDS = 0.05  # interval at which an idle rank looks for a job
LINGER_SECONDS = 20.0  # time that a failed rank stays alive after reporting its exception
MAX_FRAMES = 32  # stack frames in that report


def run_rank(path: Path, perform: Callable[[RankContext], None]) -> NoReturn:
    """Run one rank, calling ``perform`` for each job that ``job.json`` in ``path`` describes."""
    env = RankEnv.from_environment(os.environ)
    folder = JobFolder(path)
    write_stacks_on_request(folder.stacks(env.rank))
    try:
        control = ControlStore(join_store(env.store))
        heartbeat = RankHeartbeat(control.clone(), env, folder)
        heartbeat.start()
        generation = control.generation()
    except STORE_LOST:
        os._exit(EXIT_ORPHANED)
    if generation is None or generation.number != env.generation:
        os._exit(EXIT_ORPHANED)
    resident = ResidentState()
    try:
        local = folder.job()
        logs.configure("info" if env.rank == 0 else "warning")  # avoid duplicate log lines
        _init_process_group(control, env, local.job.settings.collective_timeout_seconds)
        while True:
            heartbeat.begin_job(local.job.number)
            perform(RankContext(env, generation, local, JobFolder(local.files or path), heartbeat, resident))
            end_job(resident)
            dist.barrier()
            resident.num_jobs += 1
            control.mark_done(env.generation, local.job.number)
            local = _wait_for_job(folder, local.job.number, heartbeat)
    except BaseException as error:  # noqa: BLE001  (task code may raise anything)
        _report_and_exit(control, env, folder, error, resident.num_jobs > 0 and not heartbeat.has_stepped)


def _init_process_group(control: ControlStore, env: RankEnv, timeout_seconds: float) -> None:
    """Initialise the default process group once all ranks are ready, so that a slow start cannot time out."""
    cuda = torch.cuda.is_available()
    if cuda and env.local_rank < torch.cuda.device_count():  # a CPU task may have more ranks than GPUs
        torch.cuda.set_device(env.local_rank)
    control.wait_for_ranks(env.generation, env.world_size)
    dist.init_process_group(
        "cpu:gloo,cuda:nccl" if cuda else "gloo",
        store=control.group_store(env.generation),
        rank=env.rank,
        world_size=env.world_size,
        timeout=timedelta(seconds=timeout_seconds),
    )


def _wait_for_job(folder: JobFolder, previous: int, heartbeat: RankHeartbeat) -> LocalJob:
    """Return the job after the one numbered ``previous``, or exit on SIGTERM."""
    seen = None
    while not heartbeat.terminated:
        # Parsing the file at every poll would keep idle ranks busy.
        if (content := folder.description.read_bytes()) != seen:
            seen, local = content, folder.job()
            if local.job.number > previous:
                return local
        time.sleep(POLL_SECONDS)
    os._exit(EXIT_TERMINATED)  # do not wait for threads that the task left running


def _report_and_exit(
    control: ControlStore, env: RankEnv, folder: JobFolder, error: BaseException, may_be_stale: bool
) -> NoReturn:
    """Report the exception, then stay alive while the supervisor inspects the other ranks.

    If an earlier job may have caused it, as when the task's code cannot run twice in a process, ask for new ranks.
    """
    with suppress(OSError), folder.stacks(env.rank).open("a") as file:
        file.writelines(["Rank failed (most recent call last):\n", *traceback.format_tb(error.__traceback__)])
    frames = [f"{Path(f.filename).name}:{f.lineno} {f.name}" for f in traceback.extract_tb(error.__traceback__)]
    failure = classify_failure(error, env.rank, frames[-MAX_FRAMES:])
    try:
        # The text may quote data, so it goes to this machine's log and not through the store.
        if may_be_stale and not (failure.peer or failure.timed_out or failure.hardware):
            logs.log_event(log, "ranks_not_reused", logging.WARNING, error, rank=env.rank)
            control.request_restart(env.generation)
        else:
            if not (failure.deliberate or failure.peer or failure.timed_out):
                logs.log_event(log, "task_failed", logging.ERROR, error, rank=env.rank)
            control.fail(env.generation, failure)
    except STORE_LOST:
        os._exit(EXIT_ORPHANED)
    time.sleep(LINGER_SECONDS)
    os._exit(EXIT_FAILED)


def main() -> NoReturn:
    """Run the job in the folder given on the command line."""
    run_rank(Path(sys.argv[1]), dispatch_job)


def dispatch_job(rank: RankContext) -> None:
    """Import and run the implementation of the job's kind."""
    from ...tasks.torch_classes import use_declared_names
    from ..model.meta_init import MetaTensorsKept

    begin_job(rank)
    match rank.local.job.kind:
        case "probe":
            from .probe import run_probe_job as work
        case "profile":
            from .timeline import run_profile_job as work
        case "rehearse":
            from .rehearsal import run_rehearsal_job as work
        case "layers":
            from .layers import run_layers_job as work
        case "sum":
            from .clipped_sum import run_clipped_sum_job as work
        case "evaluate-units":
            from .private_evaluation import run_private_evaluation_job as work
        case "rehearse-evaluation":
            from .private_evaluation import run_evaluation_rehearsal_job as work
        case "offload":
            return _offload_base(rank)
        case _:
            from .train import train_or_evaluate as work
    if not rank.resident.num_jobs:
        gc.freeze()  # the collection after each job would otherwise traverse all of torch
    job = rank.local.job
    parameters = job.training.parameters if job.training else {}
    with (
        use_parameters(parameters),
        use_labels(job.labels),
        use_declared_names(job.declared_names),
        use_data_rules(job.data_rules),
        read_data_once(),
        use_base_state(BaseState(head=job.head).to_json()),
    ):
        with suppress(MetaTensorsKept):
            return work(rank)
        rank.resident.model = None
        unload_tasks()
        return work(rank)


def _offload_base(rank: RankContext) -> None:
    machine = rank.generation.shares[0].machine  # the client's
    slots = dict(zip(rank.generation.find_ranks(machine), rank.generation.find_slots(machine), strict=True))
    if slots.get(rank.env.rank) == rank.local.job.offload_slot:
        rank.resident.base.offload()
    run_on_rank_0(lambda: rank.folder.commit(JobResult(num_examples=0, metrics={})), "writing the result")


if __name__ == "__main__":
    main()
