"""Control protocol between the supervisor, agents and ranks, over a key-value store hosted by the site client.

Values are short JSON strings or counters and are never unpickled. No code passes through the store: a job names a task,
and each machine loads that task from its own ``site.toml``. A generation is one launch of all ranks; each restart
begins a new one. A generation runs jobs one after another, and a job may outlast several generations.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import Literal, TypeVar, cast, get_args

from torch.distributed import PrefixStore, Store, TCPStore  # type: ignore[attr-defined]

from ....core.configuration import Settings, validate_json
from .membership import Generation, Machine
from .store import join_store

READY_SECONDS = 0.05  # polling interval while waiting for all ranks

StopMode = Literal["save", "finish"]
STOP_MODES = get_args(StopMode)
S = TypeVar("S", bound=Settings)


class RankFailure(Settings):
    """An exception reported by a rank.

    Attributes:
        rank: Global rank.
        code: Exception class name. The client re-raises a ``FoedusError`` with the same class.
        message: Message of a ``FoedusError``. Empty for other exceptions, whose text may contain training data.
        hint: Suggested fix.
        deliberate: The exception is a ``FoedusError``, which a restart would not fix.
        peer: The exception only indicates that another rank died or stopped responding.
        timed_out: The rank timed out waiting for another rank.
        hardware: CUDA reported a fault of the rank's GPU.
        frames: Stack trace as ``file:line function``, outermost first.
    """

    rank: int
    code: str
    message: str = ""
    hint: str = ""
    deliberate: bool = False
    peer: bool = False
    timed_out: bool = False
    hardware: bool = False
    frames: tuple[str, ...] = ()


class ExitCodes(Settings):
    """Exit codes of a machine's ranks in rank order. None means still running."""

    codes: tuple[int | None, ...]


@dataclass(slots=True)
class ControlStore:
    """A connection to the control store. A blocking call stalls the connection, so each thread uses a ``clone``."""

    store: Store

    def clone(self) -> ControlStore:
        """Open another connection to the same store."""
        store = self.store
        if isinstance(store, TCPStore) and not hasattr(store, "clone"):  # as in PyTorch 2.6
            return ControlStore(join_store(f"{store.host}:{store.port}"))
        return ControlStore(store.clone())  # type: ignore[attr-defined]

    def disconnect(self) -> None:
        """Drop the connection even if a traceback references this object. The store closes with its last connection."""
        del self.store

    def group_store(self, generation: int) -> Store:
        """Return a separate rendezvous store for one generation's process group."""
        return PrefixStore(f"group/{generation}", self.store)

    # Job and membership.

    def publish_job(self, text: str) -> None:
        """Replace the job, as JSON, before a generation is announced for it."""
        self.store.set("job", text)
        self.store.add("jobs", 1)

    def count_jobs(self) -> int:
        """Return the number of jobs that have been published."""
        return self.store.add("jobs", 0)

    def job(self) -> str | None:
        """Return the current job as JSON, or None if none is published yet."""
        return self._get_text("job")

    def join(self, machine: Machine) -> None:
        """Register a machine as available."""
        self._put(f"machine/{self.store.add('machines', 1)}", machine)

    def machines(self, after: int = 0) -> list[Machine]:
        """List all machines that ever joined, in order, skipping the first ``after``."""
        found: list[Machine] = []
        for number in range(after + 1, self.store.add("machines", 0) + 1):
            machine = self._find(f"machine/{number}", Machine)
            if machine is None:
                break  # counted, but not written yet
            found.append(machine)
        return found

    def leave(self, machine: str) -> None:
        """Mark a machine as draining, so that the ranks checkpoint before it leaves."""
        self.store.set(f"leaving/{machine}", "")

    def is_leaving(self, machine: str) -> bool:
        """Return True if the machine is draining."""
        return self.store.check([f"leaving/{machine}"])

    def send_heartbeat(self, machine: str) -> None:
        """Signal that a machine is alive."""
        self.store.add(f"beat/{machine}", 1)

    def count_heartbeats(self, machine: str) -> int:
        """Return the number of heartbeats that a machine has sent."""
        return self.store.add(f"beat/{machine}", 0)

    def announce(self, generation: Generation) -> None:
        """Start a new generation and end the previous one."""
        self.store.set(f"over/{generation.number - 1}", "")
        self._put("generation", generation)

    def generation(self) -> Generation | None:
        """Return the current generation."""
        return self._find("generation", Generation)

    def is_over(self, generation: int) -> bool:
        """Return True if the generation has ended."""
        return self.store.check([f"over/{generation}"])

    def close(self) -> None:
        """Stop all ranks and agents."""
        self.store.set("closed", "")
        if last := self.generation():
            self.store.set(f"over/{last.number}", "")

    @property
    def closed(self) -> bool:
        """True if the client has stopped all ranks and agents."""
        return self.store.check(["closed"])

    # Within a generation.

    def wait_for_ranks(self, generation: int, num_ranks: int) -> None:
        """Mark this rank as ready and block until all ranks are."""
        ready = self.store.add(f"ready/{generation}", 1)
        while ready < num_ranks:
            time.sleep(READY_SECONDS)
            ready = self.store.add(f"ready/{generation}", 0)

    def request_stop(self, generation: int, job: int, mode: StopMode) -> None:
        """Ask the ranks to checkpoint and leave the job ("save"), or to return the steps so far ("finish")."""
        self.store.set(f"order/{generation}/{job}", mode)

    def read_stop_request(self, generation: int, job: int) -> StopMode | None:
        """Return the requested stop mode, if any."""
        text = self._get_text(f"order/{generation}/{job}")
        return cast("StopMode", text) if text in STOP_MODES else None

    def report(self, generation: int, job: int, steps: int | None) -> None:
        """Publish the number of completed steps, or None after the last step."""
        self.store.set(f"steps/{generation}/{job}", "" if steps is None else str(steps))

    def steps(self, generation: int, job: int) -> int | None:
        """Return the number of completed steps, or None outside the training loop."""
        text = self._get_text(f"steps/{generation}/{job}")
        return int(text) if text else None

    def mark_done(self, generation: int, job: int) -> None:
        """Record that all ranks have left the job, with or without a result, and can take another."""
        self.store.set(f"done/{generation}/{job}", "")

    def is_done(self, generation: int, job: int) -> bool:
        """Return True if all ranks have left the job."""
        return self.store.check([f"done/{generation}/{job}"])

    def request_restart(self, generation: int) -> None:
        """Ask for a new generation, which does not count towards the restart budget."""
        self.store.set(f"restart/{generation}", "")

    def is_restart_requested(self, generation: int) -> bool:
        """Return True if a rank has asked for a new generation."""
        return self.store.check([f"restart/{generation}"])

    def fail(self, generation: int, failure: RankFailure) -> None:
        """Report a rank's exception."""
        self._put(f"failure/{generation}/{self.store.add(f'failures/{generation}', 1)}", failure)

    def failures(self, generation: int) -> list[RankFailure]:
        """List the reported exceptions in order of arrival."""
        found = (
            self._find(f"failure/{generation}/{number}", RankFailure)
            for number in range(1, self.store.add(f"failures/{generation}", 0) + 1)
        )
        return [failure for failure in found if failure is not None]

    def report_exit(self, generation: int, machine: str, exits: ExitCodes) -> None:
        """Publish the exit codes of a machine's ranks."""
        self._put(f"ended/{generation}/{machine}", exits)

    def read_exit_codes(self, generation: int, machine: str) -> ExitCodes | None:
        """Return the exit codes of a machine's ranks, if it has reported them."""
        return self._find(f"ended/{generation}/{machine}", ExitCodes)

    def ask_for_stacks(self, generation: int) -> None:
        """Request a stack dump from every rank."""
        self.store.set(f"dump/{generation}", "")

    def is_dump_requested(self, generation: int) -> bool:
        """Return True if stack dumps were requested."""
        return self.store.check([f"dump/{generation}"])

    def _put(self, key: str, value: Settings) -> None:
        self.store.set(key, value.model_dump_json())

    def _find(self, key: str, kind: type[S]) -> S | None:
        text = self._get_text(key)
        return None if text is None else validate_json(kind, text, f"key {key} of the cluster's TCPStore")

    def _get_text(self, key: str) -> str | None:
        # ``get`` blocks on a missing key, so check first.
        return self.store.get(key).decode() if self.store.check([key]) else None
