"""The worker processes of one task: started on demand, kept warm between calls and ended when idle."""

from __future__ import annotations

import logging
import threading
from collections import defaultdict
from dataclasses import replace
from typing import TypeVar

from ....core.logs import log_event
from ....errors import ConfigError, TaskFailed
from ...config.data_rules import NO_RULES, DataRules
from ...tasks.placement import DeviceReport
from ...trainer.call import Call, Control, Interrupted
from ...trainer.environment import Environment
from ...trainer.failures import SEE_LOG
from .hangs import Patience
from .task_spec import LoadTask
from .worker_process import GRACE_SECONDS, WorkerProcess

log = logging.getLogger(__name__)

R = TypeVar("R")


class WorkerPool:
    """A thread-safe pool that keeps at most one idle worker. A call never waits for another; it gets a new worker.

    Args:
        name: What the workers run, for the log.
        idle_seconds: Time after which an idle worker is ended.
        hang_seconds: Replaces each call's own limit on silence, if set.
        grace_seconds: Time for a cancelled call to return.
    """

    def __init__(
        self, name: str, idle_seconds: float, hang_seconds: float | None, grace_seconds: float = GRACE_SECONDS
    ) -> None:
        self._name, self._idle_seconds = name, idle_seconds
        self._hang_seconds, self._grace_seconds = hang_seconds, grace_seconds
        self._environment = Environment.capture()
        self._patience: defaultdict[type, Patience] = defaultdict(Patience)
        self._changed = threading.Condition()
        self._idle: tuple[WorkerProcess, LoadTask | None, threading.Timer] | None = None
        self._busy: dict[WorkerProcess, Control] = {}
        self._retired: set[WorkerProcess] = set()  # busy workers that are ended after their call
        self._loading: set[WorkerProcess] = set()
        self._num_closing = 0

    def start(self, load: LoadTask, rules: DataRules = NO_RULES) -> DeviceReport:
        """Load the task in a worker, however long that takes, and return its device.

        Raises:
            ConfigError: The task cannot be loaded. The message may quote data.
        """
        control = Control(hang_seconds=float("inf"), rules=rules)
        worker, _ = self._acquire(load, control)
        try:
            return worker.call(load, control, Patience())
        except BaseException as error:
            worker.reusable = False
            if isinstance(error, TaskFailed):
                raise ConfigError(f"task {self._name!r} could not be loaded: {error}") from None
            raise
        finally:
            self._release(worker, load)

    def call(self, load: LoadTask | None, call: Call[R], control: Control) -> R:
        """Perform a call in a worker that has performed ``load``. See ``WorkerProcess.call`` for the errors."""
        if control.should_stop():
            raise Interrupted
        control = replace(control, hang_seconds=self._hang_seconds or control.hang_seconds)
        worker, warm = self._acquire(load, control)
        try:
            if load is not None and not warm:
                self._load(worker, load, control)
                if control.should_stop():
                    raise Interrupted
            return worker.call(call, control, self._patience[type(call)])
        finally:
            self._release(worker, load)

    def retire(self) -> None:
        """End the idle worker and those with a cancelled call, without waiting."""
        with self._changed:
            self._end_idle()
            self.cancel_loads()
            for worker, control in self._busy.items():
                if control.should_stop():
                    worker.grace_seconds = min(worker.grace_seconds, GRACE_SECONDS)
                    self._retired.add(worker)

    def cancel_loads(self) -> None:
        """End the workers that are still loading the task for a cancelled call, without waiting."""
        with self._changed:
            for worker in self._loading:
                if self._busy[worker].should_stop():
                    worker.cancelled = True
                    self._retired.add(worker)

    def cancel(self) -> None:
        """Cancel all calls and end all workers, without waiting. A later call starts a new worker."""
        with self._changed:
            self._end_idle()
            for worker in self._busy:
                worker.cancelled = True
                self._retired.add(worker)

    def join(self) -> None:
        """Wait until the workers that are being ended have gone."""
        with self._changed:
            self._changed.wait_for(lambda: not self._retired and not self._num_closing)

    def _load(self, worker: WorkerProcess, load: LoadTask, control: Control) -> None:
        """Load the task even if the call is cancelled. Otherwise a load that outlasts a round would never finish."""
        with self._changed:
            self._loading.add(worker)
            worker.cancelled |= worker in self._retired
        loading = Control(hang_seconds=control.hang_seconds, rules=control.rules, report_setup=control.report_setup)
        try:
            worker.call(load, loading, self._patience[LoadTask])
        except (Interrupted, TaskFailed):
            worker.reusable = False
            raise
        except Exception as error:  # noqa: BLE001  (the task loaded before, so this may pass; its text may quote data)
            worker.reusable = False
            log_event(log, "task_not_loaded", logging.ERROR, error.__cause__ or error, task=self._name)
            raise TaskFailed(f"the task could not be loaded; {SEE_LOG}") from None
        finally:
            with self._changed:
                self._loading.remove(worker)

    def _acquire(self, load: LoadTask | None, control: Control) -> tuple[WorkerProcess, bool]:
        """Return a worker, and whether it has already loaded the task."""
        with self._changed:
            if warm := self._idle is not None and self._idle[1] == load and self._idle[0].is_ready():
                assert self._idle is not None  # noqa: S101
                (worker, _, timer), self._idle = self._idle, None
                timer.cancel()
            else:
                self._end_idle()
                self._changed.wait_for(lambda: not self._num_closing)  # their memory may be needed
                worker = WorkerProcess(self._name, self._environment, self._grace_seconds)
            self._busy[worker] = control
            return worker, warm

    def _release(self, worker: WorkerProcess, load: LoadTask | None) -> None:
        with self._changed:
            del self._busy[worker]
            if worker.reusable and worker not in self._retired and self._idle is None and self._idle_seconds:
                timer = threading.Timer(min(self._idle_seconds, threading.TIMEOUT_MAX), self._expire, [worker])
                timer.daemon = True
                self._idle = worker, load, timer
                timer.start()
            else:
                self._end(worker)
            self._retired.discard(worker)

    def _expire(self, worker: WorkerProcess) -> None:
        with self._changed:
            if self._idle is not None and self._idle[0] is worker and self._idle[2] is threading.current_thread():
                self._end_idle()

    def _end_idle(self) -> None:
        if self._idle is not None:
            (worker, _, timer), self._idle = self._idle, None
            timer.cancel()
            self._end(worker)

    def _end(self, worker: WorkerProcess) -> None:
        def close() -> None:
            try:
                worker.close()
            finally:
                with self._changed:
                    self._num_closing -= 1
                    self._changed.notify_all()

        self._num_closing += 1
        threading.Thread(target=close, name="closing worker", daemon=True).start()
