"""The client's side of a cluster job: it decides who trains together, and starts again what was lost."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from ....core.logs import log_event
from ....errors import TaskFailed
from ...cluster_settings import ParallelLayout
from .control import ControlStore, ExitCodes, RankFailure, StopMode
from .job_folder import ClusterJob, JobFolder, JobResult
from .membership import Generation, Machine, MachineRanks, fit_layout, min_replicas
from .restarts import FailureCause, RestartBudget, StallDetector, find_root_cause

log = logging.getLogger(__name__)

POLL_SECONDS = 0.1
LOST_SECONDS = 10.0  # a machine that has not been heard of for so long is lost
SETTLE_SECONDS = 15.0  # within so long it turns out which rank the others miss
JOIN_SECONDS = 60.0  # for so long all machines are waited for, where fewer suffice
DUMP_SECONDS = 2.0


@dataclass(slots=True)
class LivenessTracker:
    """The machines that are alive, the client's own first, which cannot be lost."""

    control: ControlStore
    own: Machine
    _heard: dict[str, tuple[Machine, int, float]] = field(default_factory=dict, init=False)

    def poll(self) -> list[Machine]:
        """Who is there now."""
        now = time.monotonic()
        for machine in self.control.machines(after=len(self._heard)):
            self._heard[machine.id] = (machine, 0, now)
        for machine, beats, _ in list(self._heard.values()):
            if (latest := self.control.count_heartbeats(machine.id)) != beats:
                self._heard[machine.id] = (machine, latest, now)
        others = [machine for machine, _, since in self._heard.values() if now - since < LOST_SECONDS]
        return [self.own, *(machine for machine in others if machine.id != self.own.id)]


@dataclass(slots=True)
class GenerationState:
    """A generation while it is watched: how it gets on, since when something is wrong, what was asked of it."""

    generation: Generation
    pace: StallDetector
    first_failure_at: float | None = None
    stop_mode: StopMode | None = None
    stop_requested_at: float = 0.0


class Supervisor:
    """Runs one job to its result.

    Args:
        control: a connection to the store of this supervisor's own.
        own: the client's machine, which has been offered.
        job: what is done.
        folder: where rank 0 leaves the result.
        report: called with the number of steps done, again and again. What it raises ends the job, whose ranks first
            save what they have.
        should_stop: once true, the ranks finish with what they have.
        agent_lives: whether the client's own machine still has its agent.
    """

    def __init__(
        self,
        control: ControlStore,
        own: Machine,
        job: ClusterJob,
        folder: JobFolder,
        report: Callable[[int], None],
        should_stop: Callable[[], bool],
        agent_lives: Callable[[], bool],
    ) -> None:
        self._control, self._own, self._job, self._folder = control, own, job, folder
        self._report, self._should_stop, self._agent_lives = report, should_stop, agent_lives
        self._roll = LivenessTracker(control, own)
        self._restarts = RestartBudget(job.settings.max_restarts)
        self._steps = 0

    def run(self) -> JobResult | None:
        """Let generations follow each other until one has brought the result; None if it was stopped before any.

        Raises:
            TaskFailed: ranks were lost too often.
            FoedusError: as a rank has raised it.
        """
        number = 0
        while generation := self._next_generation(number := number + 1):
            self._control.announce(generation)
            layout, machines = generation.layout.model_dump(), len(generation.shares)
            log_event(log, "ranks_started", task=self._job.task, generation=number, layout=layout, machines=machines)
            cause = self._watch(generation)
            if result := self._folder.result():
                self._report(result.num_steps)
                return result
            if cause is not None:
                log_event(log, "ranks_lost", logging.WARNING, task=self._job.task, cause=cause.what, steps=self._steps)
                self._restarts.charge(self._job.task, cause)
        return None

    def _next_generation(self, number: int) -> Generation | None:
        """Wait for machines enough; None if the job was stopped meanwhile."""
        settings, asked, told = self._job.settings, time.monotonic(), False
        while True:
            present, fitted = self._fitted()
            waited = time.monotonic() - asked
            patient = number == 1 and waited < JOIN_SECONDS
            wanted = settings.machines if patient else settings.min_machines
            if fitted and present >= wanted:
                return Generation(number=number, layout=fitted[0], shares=fitted[1])
            if waited > LOST_SECONDS and not told:
                log_event(
                    log, "waiting_for_machines", logging.WARNING, task=self._job.task, present=present,
                    reason=_missing(self._job.layout, present, wanted),
                )  # fmt: skip
                told = True
            self._require_agent()
            if self._stopped():
                return None
            time.sleep(POLL_SECONDS)

    def _watch(self, generation: Generation) -> FailureCause | None:
        """Until a generation is over. What is to be charged for is returned; a machine's coming or going is not."""
        life = GenerationState(
            generation, StallDetector(self._job.settings.collective_timeout_seconds, time.monotonic())
        )
        while True:
            time.sleep(POLL_SECONDS)
            over, cause = self._look_at(life, time.monotonic())
            if over:
                return cause
            self._require_agent()
            try:
                stopped = self._stopped()
            except BaseException:
                self._let_save(generation)
                raise
            if life.stop_mode is not None:
                continue
            if stopped:
                self._order(life, "finish")
            elif why := self._better_without(generation):
                log_event(log, why, task=self._job.task, generation=generation.number)
                self._order(life, "save")

    def _look_at(self, life: GenerationState, now: float) -> tuple[bool, FailureCause | None]:
        """Whether a generation is over, and what is to be charged for."""
        generation, settings = life.generation, self._job.settings
        ended, failures = self._ended(generation), self._control.failures(generation.number)
        if (failures or self._own.id in ended) and self._folder.result():
            return True, None  # whatever went wrong behind it
        if gone := self._gone(generation):
            log_event(log, "machines_lost", logging.WARNING, task=self._job.task, machines=gone)
            return True, None
        if len(ended) == len(generation.shares) and all(end.succeeded for end in ended.values()):
            return True, None if life.stop_mode == "save" else FailureCause("all ranks ended without a result")
        if life.stop_mode == "save" and now - life.stop_requested_at > settings.grace_seconds:
            return True, None
        cause = find_root_cause(generation, failures, ended)
        if failures and cause is None:
            life.first_failure_at = life.first_failure_at or now
            if now - life.first_failure_at > SETTLE_SECONDS:
                cause = FailureCause("ranks lost each other")
        if life.pace.is_stuck(self._control.steps(generation.number), now) and cause is None:
            cause = FailureCause(f"no step was done for {now - life.pace.moved:.0f} seconds", hung=True)
        self._steps = life.pace.steps or self._steps
        if cause is not None:
            self._look_into(generation, cause, failures)
        return cause is not None, cause

    def _order(self, life: GenerationState, order: StopMode) -> None:
        self._control.request_stop(life.generation.number, order)
        life.stop_mode, life.stop_requested_at = order, time.monotonic()

    def _require_agent(self) -> None:
        if not self._agent_lives():
            raise TaskFailed(
                f"task {self._job.task!r} cannot go on: no rank can be started on this machine",
                hint="the site's log has the reason",
            )

    def _stopped(self) -> bool:
        self._report(self._steps)
        if not self._should_stop():
            return False
        self._report(self._steps)  # whoever has just called it off may want to say so by raising
        return True

    def _let_save(self, generation: Generation) -> None:
        """Let the ranks save and go, within the grace time."""
        self._control.request_stop(generation.number, "save")
        until = time.monotonic() + self._job.settings.grace_seconds
        while len(self._ended(generation)) < len(generation.shares) and time.monotonic() < until:
            time.sleep(POLL_SECONDS)

    def _look_into(self, generation: Generation, cause: FailureCause, failures: list[RankFailure]) -> None:
        """Log what the ranks say; of ranks that hang, keep what they were doing."""
        for failure in failures:
            log_event(
                log, "rank_failed", logging.WARNING, rank=failure.rank, code=failure.code, frames=failure.frames[-8:]
            )
        if cause.hung:
            self._control.ask_for_stacks(generation.number)
            time.sleep(DUMP_SECONDS)

    def _ended(self, generation: Generation) -> dict[str, ExitCodes]:
        found = {
            share.machine: self._control.read_exit_codes(generation.number, share.machine)
            for share in generation.shares
        }
        return {machine: ended for machine, ended in found.items() if ended is not None}

    def _gone(self, generation: Generation) -> list[str]:
        alive = {machine.id for machine in self._roll.poll()}
        return [share.machine for share in generation.shares if share.machine not in alive]

    def _better_without(self, generation: Generation) -> str:
        """Why the next generation should follow as soon as this one has saved; "" if it should go on."""
        if any(self._control.is_leaving(share.machine) for share in generation.shares):
            return "machines_leaving"
        _, fitted = self._fitted()
        return "machines_joined" if fitted and fitted[0].dp > generation.layout.dp else ""

    def _fitted(self) -> tuple[int, tuple[ParallelLayout, tuple[MachineRanks, ...]] | None]:
        """How many machines there are, and what they can hold: without broken places, if that is possible."""
        machines = [machine for machine in self._roll.poll() if not self._control.is_leaving(machine.id)]
        unbroken = [self._restarts.exclude_broken_slots(machine) for machine in machines]
        return len(machines), fit_layout(self._job.layout, unbroken) or fit_layout(self._job.layout, machines)


def _missing(layout: ParallelLayout, present: int, wanted: int) -> str:
    """Why the machines that are present do not suffice, where so many are wanted."""
    if present < wanted:
        return f"{present} of {wanted} machines are there"
    least = min_replicas(layout) * layout.tp * layout.pp
    why = ", as weights that are shared over dp are not put on a single replica" if layout.shard else ""
    return f"the layout needs {least} processes at least{why}: add machines, or choose a smaller layout"
