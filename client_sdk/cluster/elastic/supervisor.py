"""Supervise distributed jobs: start their ranks, and restart them all (a new generation) after a failure."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from ....core import extensions
from ....core.logs import log_event
from ....errors import TaskFailed
from ...config.cluster import ParallelLayout
from ...task import never_stop, no_report
from .control import ControlStore, ExitCodes, RankFailure, StopMode
from .job_folder import ClusterJob, JobFolder, JobResult
from .membership import Generation, Machine, MachineRanks, fit_layout, min_replicas
from .restarts import FailureCause, RestartBudget, StallDetector, find_root_cause

log = logging.getLogger(__name__)

POLL_SECONDS = 0.1
POLLS_PER_CHECK = 4
LOST_SECONDS = 10.0  # a machine without a heartbeat for this long is considered lost
SETTLE_SECONDS = 15.0  # time to wait for a root cause when ranks only report a lost peer
JOIN_SECONDS = 60.0  # time to wait for all machines before starting with min_machines
DUMP_SECONDS = 2.0  # time allowed for hung ranks to dump their stacks


@dataclass(slots=True)
class LivenessTracker:
    """Heartbeat-based tracker of live machines."""

    control: ControlStore
    own: Machine | None
    _heartbeats: dict[str, tuple[Machine, int, float]] = field(default_factory=dict, init=False)

    def poll(self) -> list[Machine]:
        """Return the live machines. The client's machine, if it runs ranks, is always included and comes first."""
        now = time.monotonic()
        for machine in self.control.machines(after=len(self._heartbeats)):
            self._heartbeats[machine.id] = (machine, 0, now)
        for machine, beats, _ in list(self._heartbeats.values()):
            if (latest := self.control.count_heartbeats(machine.id)) != beats:
                self._heartbeats[machine.id] = (machine, latest, now)
        others = [machine for machine, _, since in self._heartbeats.values() if now - since < LOST_SECONDS]
        if self.own is None:
            return others
        return [self.own, *(machine for machine in others if machine.id != self.own.id)]


@dataclass(slots=True)
class GenerationState:
    """Supervisor state for a running generation."""

    generation: Generation
    stall: StallDetector
    first_failure_at: float | None = None
    stop_mode: StopMode | None = None
    stop_requested_at: float = 0.0


class Supervisor:
    """Supervisor of the ranks of one ``ClusterSession``, which runs their jobs one at a time.

    Args:
        control: A store connection that no other thread uses at the same time.
        own: The client's machine, already registered. None if it runs no ranks.
        max_restarts: The restart budget of each job. Broken slots stay excluded in later jobs.
        agent_lives: Returns True while the local agent is running.
        request: The source of all machines, if they come from Slurm on demand.
    """

    def __init__(
        self,
        control: ControlStore,
        own: Machine | None,
        max_restarts: int,
        agent_lives: Callable[[], bool] = lambda: True,
        request: extensions.slurm.SlurmRequest | None = None,
    ) -> None:
        self._control, self._request, self._agent_lives = control, request, agent_lives
        self._liveness = LivenessTracker(control, own)
        self._restarts = RestartBudget(max_restarts)
        self._num_generations = 0
        self._idle: Generation | None = None

    @property
    def has_idle_ranks(self) -> bool:
        """True if all ranks left the last job in good order."""
        return self._idle is not None

    def is_intact(self) -> bool:
        """Return True if there are idle ranks, all of them are running, and their machines are staying."""
        generation = self._idle
        if generation is None or not self._agent_lives():
            return False
        leaving = self._is_draining(generation)
        return not (leaving or self._read_exits(generation) or self._find_lost_machines(generation))

    def run(
        self,
        job: ClusterJob,
        folder: JobFolder,
        publish: Callable[[], None],
        report: Callable[[int], None],
        should_stop: Callable[[], bool],
    ) -> JobResult | None:
        """Run a job on the idle ranks, then on new generations, until it has a result.

        Args:
            folder: The folder in which rank 0 writes the result.
            publish: Hands the job to all machines.
            report: Called repeatedly with the number of completed steps. If it raises, the ranks checkpoint and the
                job ends.
            should_stop: Returns True to finish with the steps completed so far.

        Returns:
            The result, or None if the job was stopped while waiting for machines.

        Raises:
            TaskFailed: If ranks failed too often.
            FoedusError: If a rank raised one.
        """
        self._job, self._folder, self._report, self._should_stop = job, folder, report, should_stop
        self._steps = 0
        self._restarts.renew()
        generation, self._idle = self._idle, None
        publish()
        try:
            return self._run_generations(generation)
        finally:
            if self._request is not None:
                self._request.stop_waiting()
            self._report, self._should_stop = no_report, never_stop  # they may hold on to the job's models

    def _run_generations(self, generation: Generation | None) -> JobResult | None:
        while generation := generation or self._start_generation():
            cause = self._watch(generation)
            if result := self._folder.result():
                self._keep_if_done(generation)
                self._report(result.num_steps)
                return result
            if self._is_draining(generation):  # a scheduler signals the ranks too, so their exit is no failure
                cause = None
            if cause is not None:
                log_event(log, "ranks_lost", logging.WARNING, task=self._job.task, cause=cause.what, steps=self._steps)
                self._restarts.charge(self._job.task, cause)
            generation = None
        return None

    def _start_generation(self) -> Generation | None:
        """Replace all ranks. Return None if the job is stopped first."""
        if self._request is not None:
            # A preempted node exits once a generation has started without it, and the next may be hours away.
            self._num_generations += 1
            self._control.announce(Generation(number=self._num_generations, layout=self._job.layout, shares=()))
        self._num_generations = number = self._num_generations + 1
        if generation := self._next_generation(number):
            self._control.announce(generation)
            layout, machines = generation.layout.model_dump(), len(generation.shares)
            log_event(log, "ranks_started", task=self._job.task, generation=number, layout=layout, machines=machines)
        return generation

    def _keep_if_done(self, generation: Generation) -> None:
        self._idle = generation if self._control.is_done(generation.number, self._job.number) else None

    def _next_generation(self, number: int) -> Generation | None:
        """Wait for enough machines and form a generation. Return None if the job is stopped first."""
        if self._request is not None:
            return self._wait_for_allocation(self._request, number)
        settings, started, warned = self._job.settings, time.monotonic(), False
        while True:
            present, fitted = self._fit_layout()
            waited = time.monotonic() - started
            wait_for_all = number == 1 and waited < JOIN_SECONDS
            wanted = settings.machines if wait_for_all else settings.min_machines
            if fitted and present >= wanted:
                return Generation(number=number, layout=fitted[0], shares=fitted[1])
            if waited > LOST_SECONDS and not warned:
                log_event(
                    log, "waiting_for_machines", logging.WARNING, task=self._job.task, present=present,
                    reason=_explain_shortage(self._job.layout, present, wanted),
                )  # fmt: skip
                warned = True
            self._require_agent()
            if self._poll_stop():
                return None
            time.sleep(POLL_SECONDS)

    def _wait_for_allocation(self, request: extensions.slurm.SlurmRequest, number: int) -> Generation | None:
        while not self._poll_stop():
            present, fitted = self._fit_layout()
            if fitted and present >= self._job.settings.machines:
                request.note_start()
                return Generation(number=number, layout=fitted[0], shares=fitted[1])
            self._restarts.renew()  # the request limits the number of lost allocations
            request.poll(self._job, self._steps)
            time.sleep(POLL_SECONDS)
        return None

    def _watch(self, generation: Generation) -> FailureCause | None:
        """Wait for the generation to leave the job. Return the failure to charge to the restart budget, if any."""
        state = GenerationState(
            generation, StallDetector(self._job.settings.collective_timeout_seconds, time.monotonic())
        )
        while True:
            self._wait_briefly(generation)
            over, cause = self._check_generation(state, time.monotonic())
            if over:
                return cause
            self._end_queue_wait(state)
            self._require_agent()
            try:
                stopped = self._poll_stop()
            except BaseException:
                self._drain(generation)
                raise
            if state.stop_mode is not None:
                continue
            if stopped:
                self._request_stop(state, "finish")
            elif why := self._detect_membership_change(generation):
                log_event(log, why, task=self._job.task, generation=generation.number)
                self._request_stop(state, "save")

    def _wait_briefly(self, generation: Generation) -> None:
        """Sleep until the next check is due or the ranks are done, so that a short job does not wait for the check."""
        for _ in range(POLLS_PER_CHECK):
            time.sleep(POLL_SECONDS / POLLS_PER_CHECK)
            if self._control.is_done(generation.number, self._job.number):
                return

    def _check_generation(self, state: GenerationState, now: float) -> tuple[bool, FailureCause | None]:
        """Return whether the generation has left the job, and the failure to charge to the restart budget."""
        generation, settings = state.generation, self._job.settings
        ended, failures = self._read_exits(generation), self._control.failures(generation.number)
        if self._control.is_done(generation.number, self._job.number):
            return True, None if state.stop_mode == "save" else FailureCause("all ranks ended without a result")
        if (failures or ended) and self._folder.result():
            return True, None  # failures after the result was committed do not matter
        if gone := self._find_lost_machines(generation):
            log_event(log, "machines_lost", logging.WARNING, task=self._job.task, machines=gone)
            return True, None
        if self._control.is_restart_requested(generation.number):
            return True, None
        if state.stop_mode == "save" and now - state.stop_requested_at > settings.grace_seconds:
            return True, None
        cause = find_root_cause(generation, failures, ended)
        if (failures or ended) and cause is None:
            state.first_failure_at = state.first_failure_at or now
            if now - state.first_failure_at > SETTLE_SECONDS:
                cause = FailureCause("ranks lost their connection to each other")
        if state.stall.is_stuck(self._control.steps(generation.number, self._job.number), now) and cause is None:
            cause = FailureCause(f"no step completed in {now - state.stall.moved:.0f} seconds", hung=True)
        self._steps = state.stall.steps or self._steps
        if cause is not None:
            self._diagnose(generation, cause, failures)
        return cause is not None, cause

    def _end_queue_wait(self, state: GenerationState) -> None:
        """Count as queued until the first step, since loading a model on new nodes can outlast the run's deadline."""
        if self._request is None:
            return
        if state.stall.steps or self._job.kind not in ("train", "rehearse", "probe"):  # others report time as progress
            self._request.stop_waiting()

    def _request_stop(self, state: GenerationState, mode: StopMode) -> None:
        self._control.request_stop(state.generation.number, self._job.number, mode)
        state.stop_mode, state.stop_requested_at = mode, time.monotonic()

    def _require_agent(self) -> None:
        if not self._agent_lives():
            raise TaskFailed(
                f"task {self._job.task!r} failed: no rank can be started on this machine",
                hint="see agent_failed in the site's log",
            )

    def _poll_stop(self) -> bool:
        self._report(self._steps)
        if not self._should_stop():
            return False
        self._report(self._steps)  # a caller that has just cancelled the job may signal it by raising here
        return True

    def _drain(self, generation: Generation) -> None:
        """Ask the ranks to checkpoint and leave the job, and wait up to ``grace_seconds``."""
        self._control.request_stop(generation.number, self._job.number, "save")
        until = time.monotonic() + self._job.settings.grace_seconds
        while self._idle is None and time.monotonic() < until:
            time.sleep(POLL_SECONDS)
            lost = self._read_exits(generation) or self._control.is_restart_requested(generation.number)
            self._keep_if_done(generation)
            if lost:
                return

    def _diagnose(self, generation: Generation, cause: FailureCause, failures: list[RankFailure]) -> None:
        """Log the reported exceptions and request stack dumps from hung ranks."""
        for failure in failures:
            log_event(
                log, "rank_failed", logging.WARNING, rank=failure.rank, code=failure.code, frames=failure.frames[-8:]
            )
        if cause.hung:
            self._control.ask_for_stacks(generation.number)
            time.sleep(DUMP_SECONDS)

    def _read_exits(self, generation: Generation) -> dict[str, ExitCodes]:
        found = {
            share.machine: self._control.read_exit_codes(generation.number, share.machine)
            for share in generation.shares
        }
        return {machine: ended for machine, ended in found.items() if ended is not None}

    def _find_lost_machines(self, generation: Generation) -> list[str]:
        alive = {machine.id for machine in self._liveness.poll()}
        return [share.machine for share in generation.shares if share.machine not in alive]

    def _is_draining(self, generation: Generation) -> bool:
        return any(self._control.is_leaving(share.machine) for share in generation.shares)

    def _detect_membership_change(self, generation: Generation) -> str:
        """Return the event name of a membership change that needs a new generation, or "" if there is none."""
        if self._is_draining(generation):
            return "machines_leaving"
        if self._request is not None:  # an allocation never grows
            return ""
        _, fitted = self._fit_layout()
        return "machines_joined" if fitted and fitted[0].dp > generation.layout.dp else ""

    def _fit_layout(self) -> tuple[int, tuple[ParallelLayout, tuple[MachineRanks, ...]] | None]:
        """Return the number of available machines and their layout, avoiding broken slots if possible."""
        machines = [machine for machine in self._liveness.poll() if not self._control.is_leaving(machine.id)]
        if self._request is not None:
            machines = self._request.select(machines)
        unbroken = [self._restarts.exclude_broken_slots(machine) for machine in machines]
        return len(machines), fit_layout(self._job.layout, unbroken) or fit_layout(self._job.layout, machines)


def _explain_shortage(layout: ParallelLayout, present: int, wanted: int) -> str:
    """Explain why the available machines are not enough."""
    if present < wanted:
        return f"{present} of {wanted} machines are available"
    least = min_replicas(layout) * layout.tp * layout.pp
    why = " (shard = true needs two replicas)" if layout.shard else ""
    return f"the task's parallel layout needs at least {least} processes{why}: add machines, or choose a smaller layout"
