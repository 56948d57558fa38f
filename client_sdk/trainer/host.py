"""The main loop of a worker process: it loads a task and performs the site's calls, one at a time.

Task code runs on the main thread, and the worker starts no thread of its own, so forks and signal handlers behave as
in a script.
"""

from __future__ import annotations

import faulthandler
import gc
import logging
import os
import signal
import socket
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any, cast

import psutil

from ...core.class_names import use_labels
from ...core.memory import freeze_imports, trim_heap
from ...core.supervision.stacks import dump_stacks_on_signal
from ...errors import FoedusError, TaskFailed
from ...models.base_state import use_base_state
from ...protos.bounds import MAX_EXAMPLES
from ..config.data_rules import DataRules, use_data_rules
from ..data.cache import DataScope, use_data_scope
from ..task import Task
from ..tasks.placement import holds_cache, release_device
from ..training.examples import watch_reads
from ..training.gpu_memory import release_gpu_memory
from .call import Control, Interrupted, Load, decode_call, encode_result
from .channel import Channel, Message, Slot, map_slots
from .environment import apply_changes
from .failures import encode_error, redact_error
from .log_forwarding import ForwardingHandler

OOM_SCORE = "500"  # makes the kernel's out-of-memory killer prefer the worker to the site
MAX_GROWTH_BYTES = 8 << 20


class Host:
    """The state of a worker process."""

    def __init__(self, channel: Channel, slots: memoryview) -> None:
        self._channel, self._slots = channel, slots
        self._task = cast("Task", None)  # calls that need a task follow a Load
        self._log_handler = ForwardingHandler(channel)
        self._busy = self._terminated = False
        self._control = Control(report=self._report, check=self._check, should_stop=self._should_stop)

    def serve(self) -> None:
        """Perform calls until the site closes the channel or SIGTERM arrives."""
        watch_reads(self._note_example)
        self._handle_sigterm()
        pid, garbage = os.getpid(), GarbageLimit()
        with suppress(EOFError, ConnectionError):
            while not self._terminated:
                for message in self._channel.receive():
                    if "release_device" in message:  # it has no reply, so the next call need not wait for one
                        release_device(self._task)
                        continue
                    self._log_handler.attach()
                    logging.getLogger("foedus").setLevel(message["log_level"])
                    self._busy = True
                    reply = self._perform(message) | {"holds_cache": holds_cache(self._task)}
                    if os.getpid() != pid:  # a child that the task forked has returned here
                        os._exit(0 if "result" in reply else 1)
                    _release_resources()
                    garbage.release()
                    with cast("Any", self._log_handler.lock):  # the task's threads may be logging
                        self._channel.send({"terminated": True} if self._terminated else reply)
                    self._busy = False

    def _perform(self, message: Message) -> Message:
        pid = os.getpid()
        try:
            apply_changes(message["environment"])
            call = decode_call(message)
            rules = DataRules(**message["rules"])
            if isinstance(call, Load):
                with freeze_imports(), use_data_rules(rules):  # a task may split its data on import
                    self._task = call.load()
                    gc.collect()  # the task's garbage may hold data
            with (
                use_labels(tuple(message["labels"])),
                use_base_state(message["base_state"]),
                use_data_rules(rules),
                use_data_scope(message["scope"] and DataScope(**message["scope"])),
            ):
                return {"result": encode_result(call, call.perform(self._task, self._control))}
        except Interrupted:
            return {"terminated": False}
        except FoedusError as error:
            return {"error": encode_error(error), "reusable": not isinstance(error, TaskFailed)}
        except BaseException as error:
            if isinstance(error, SystemExit) and os.getpid() != pid:
                raise
            logging.disable(logging.NOTSET)  # the task may have turned logging off
            self._log_handler.attach()
            # A CUDA error or a stale file handle can outlast the call, so the next one gets a new process.
            return {"error": encode_error(redact_error(error)), "reusable": False}

    def _report(self, steps: int) -> None:
        self._slots[Slot.STEPS] = max(self._slots[Slot.STEPS], min(int(steps), MAX_EXAMPLES))
        self._check()

    def _check(self) -> None:
        if self._should_stop():
            raise Interrupted

    def _should_stop(self) -> bool:
        self._slots[Slot.BEATS] += 1
        return self._terminated or bool(self._slots[Slot.STOP])

    def _note_example(self, index: int | None) -> None:
        self._slots[Slot.EXAMPLE] = 0 if index is None else index + 1

    def _handle_sigterm(self) -> None:
        """Treat SIGTERM as a cancellation, because schedulers send it to every process of the site at once."""

        def terminate(*_: object) -> None:
            self._terminated = True
            if not self._busy:
                raise SystemExit

        masks: list[set[int | signal.Signals]] = []

        def restore_mask() -> None:
            signal.pthread_sigmask(signal.SIG_SETMASK, masks.pop())

        def reset_child() -> None:
            if signal.getsignal(signal.SIGTERM) is terminate:
                signal.signal(signal.SIGTERM, signal.SIG_DFL)  # pools end their processes with SIGTERM
            self._channel.socket.close()
            restore_mask()

        signal.signal(signal.SIGTERM, terminate)
        os.register_at_fork(
            before=lambda: masks.append(signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])),
            after_in_parent=restore_mask,
            after_in_child=reset_child,
        )


def main(connection: int, slots: int, stacks: int) -> None:
    """Run a worker with the inherited descriptors of its socket, shared integers and stack dump file."""
    for descriptor in (connection, slots, stacks):
        os.set_inheritable(descriptor, False)
    faulthandler.enable(stacks, all_threads=True)
    dump_stacks_on_signal(stacks)
    with suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text(OOM_SCORE)
    with socket.socket(fileno=connection) as end:
        Host(Channel(end), map_slots(slots)).serve()


def _release_resources() -> None:
    """Flush the task's output, and return cached GPU memory for the site's other workers to use."""
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError, AttributeError):
            stream.flush()
    release_gpu_memory()


class GarbageLimit:
    """Frees memory between calls, with a full garbage collection if the process has grown.

    Hooks and optimizers keep a round's model alive in reference cycles. Python schedules full collections by the number
    of objects, not by their size, so with PyTorch loaded it would keep these models for hundreds of rounds. Collecting
    after every call would slow down short rounds.
    """

    def __init__(self) -> None:
        self._lowest_bytes = _measure_resident()  # since the last collection

    def release(self) -> None:
        """Return unused memory to the operating system."""
        trim_heap()  # freed activations would otherwise add to the next call's peak
        resident = _measure_resident()
        if resident > self._lowest_bytes + MAX_GROWTH_BYTES:
            gc.collect()
            trim_heap()
            self._lowest_bytes = _measure_resident()
        else:
            self._lowest_bytes = min(self._lowest_bytes, resident)


def _measure_resident() -> int:
    return int(psutil.Process().memory_info().rss)
