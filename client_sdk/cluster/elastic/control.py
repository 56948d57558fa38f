"""What the client, its machines and the ranks say to each other, through one key-value store in the client.

All values are short JSON texts or counters. Nothing from the store is ever unpickled, and no code comes through it:
a job names a task, whose code each machine takes from its own ``site.toml``.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import Literal, TypeVar, cast, get_args

from torch.distributed import PrefixStore, Store  # type: ignore[attr-defined]

from ....core.configuration import Settings, validate_json
from .membership import Generation, Machine

READY_SECONDS = 0.05

StopMode = Literal["save", "finish"]
STOP_MODES = get_args(StopMode)
S = TypeVar("S", bound=Settings)


class RankFailure(Settings):
    """Why a rank could not go on.

    Attributes:
        rank: which one.
        code: the class of the error; that of a FoedusError is raised again at the client.
        message: the error's own sentence if it is a FoedusError, else "": another text may quote the data.
        hint: what to do about it.
        deliberate: it is a FoedusError, which starting again does not mend.
        peer: it only tells that another rank is gone or silent.
        timed_out: it waited too long for another rank.
        frames: the stack, outermost first, as ``file:line function``.
    """

    rank: int
    code: str
    message: str = ""
    hint: str = ""
    deliberate: bool = False
    peer: bool = False
    timed_out: bool = False
    frames: tuple[str, ...] = ()


class ExitCodes(Settings):
    """The exit codes of a machine's ranks in order, once all are 0 or one is not; None: still running."""

    codes: tuple[int | None, ...]

    @property
    def succeeded(self) -> bool:
        """Whether every rank has done its work."""
        return all(code == 0 for code in self.codes)


@dataclass(slots=True)
class ControlStore:
    """One connection to the store; each thread has its own (``again``), for a call that waits blocks the others."""

    store: Store

    def clone(self) -> ControlStore:
        """Another connection to the same store."""
        return ControlStore(self.store.clone())  # type: ignore[attr-defined]

    def disconnect(self) -> None:
        """End this connection, even if an error's trace still holds it; the store closes with its last one."""
        del self.store

    def group_store(self, generation: int) -> Store:
        """Where a generation's ranks find each other; no other generation's addresses are in it."""
        return PrefixStore(f"group/{generation}", self.store)

    # The job and who takes part.

    def publish_job(self, text: str) -> None:
        """Say what is to be done, before the first generation."""
        self.store.set("job", text)

    def job(self) -> str | None:
        """What is to be done."""
        return self._text("job")

    def join(self, machine: Machine) -> None:
        """Offer a machine."""
        self._put(f"machine/{self.store.add('machines', 1)}", machine)

    def machines(self, after: int = 0) -> list[Machine]:
        """The machines that were ever offered, in that order, without the first ``after``."""
        found: list[Machine] = []
        for number in range(after + 1, self.store.add("machines", 0) + 1):
            machine = self._find(f"machine/{number}", Machine)
            if machine is None:
                break  # counted, but not written yet
            found.append(machine)
        return found

    def leave(self, machine: str) -> None:
        """Say that a machine will soon be gone: its ranks are to save what they have."""
        self.store.set(f"leaving/{machine}", "")

    def is_leaving(self, machine: str) -> bool:
        """Whether a machine will soon be gone."""
        return self.store.check([f"leaving/{machine}"])

    def send_heartbeat(self, machine: str) -> None:
        """Say that a machine is alive."""
        self.store.add(f"beat/{machine}", 1)

    def count_heartbeats(self, machine: str) -> int:
        """How often a machine has said so."""
        return self.store.add(f"beat/{machine}", 0)

    def announce(self, generation: Generation) -> None:
        """Let a new generation begin; the one before it is over."""
        self.store.set(f"over/{generation.number - 1}", "")
        self._put("generation", generation)

    def generation(self) -> Generation | None:
        """The generation of the moment."""
        return self._find("generation", Generation)

    def is_over(self, generation: int) -> bool:
        """Whether a generation's ranks have nothing left to do."""
        return self.store.check([f"over/{generation}"])

    def close(self) -> None:
        """The job is over: ranks and machines go."""
        self.store.set("closed", "")
        if last := self.generation():
            self.store.set(f"over/{last.number}", "")

    @property
    def closed(self) -> bool:
        """Whether the job is over."""
        return self.store.check(["closed"])

    # Within a generation.

    def wait_for_ranks(self, generation: int, num_ranks: int) -> None:
        """Say that one more rank is ready, and wait until all are."""
        ready = self.store.add(f"ready/{generation}", 1)
        while ready < num_ranks:
            time.sleep(READY_SECONDS)
            ready = self.store.add(f"ready/{generation}", 0)

    def request_stop(self, generation: int, order: StopMode) -> None:
        """Ask the ranks to save and go ("save"), or to finish with the steps they have ("finish")."""
        self.store.set(f"order/{generation}", order)

    def read_stop_request(self, generation: int) -> StopMode | None:
        """What was asked of the ranks."""
        text = self._text(f"order/{generation}")
        return cast("StopMode", text) if text in STOP_MODES else None

    def report(self, generation: int, steps: int | None) -> None:
        """Say how many steps are done; None when no more will be."""
        self.store.set(f"steps/{generation}", "" if steps is None else str(steps))

    def steps(self, generation: int) -> int | None:
        """How many steps are done; None before the ranks have begun with them and after the last."""
        text = self._text(f"steps/{generation}")
        return int(text) if text else None

    def fail(self, generation: int, failure: RankFailure) -> None:
        """Say why a rank cannot go on."""
        self._put(f"failure/{generation}/{self.store.add(f'failures/{generation}', 1)}", failure)

    def failures(self, generation: int) -> list[RankFailure]:
        """What the ranks said, in that order."""
        found = (
            self._find(f"failure/{generation}/{number}", RankFailure)
            for number in range(1, self.store.add(f"failures/{generation}", 0) + 1)
        )
        return [failure for failure in found if failure is not None]

    def report_exit(self, generation: int, machine: str, ended: ExitCodes) -> None:
        """Say how a machine's ranks have ended."""
        self._put(f"ended/{generation}/{machine}", ended)

    def read_exit_codes(self, generation: int, machine: str) -> ExitCodes | None:
        """How a machine's ranks have ended."""
        return self._find(f"ended/{generation}/{machine}", ExitCodes)

    def ask_for_stacks(self, generation: int) -> None:
        """Let every rank write down where it is."""
        self.store.set(f"dump/{generation}", "")

    def is_dump_requested(self, generation: int) -> bool:
        """Whether every rank is to write down where it is."""
        return self.store.check([f"dump/{generation}"])

    def _put(self, key: str, value: Settings) -> None:
        self.store.set(key, value.model_dump_json())

    def _find(self, key: str, kind: type[S]) -> S | None:
        text = self._text(key)
        return None if text is None else validate_json(kind, text, f"the store's {key}")

    def _text(self, key: str) -> str | None:
        # Asked for first: ``get`` would wait for a key that is missing.
        return self.store.get(key).decode() if self.store.check([key]) else None
