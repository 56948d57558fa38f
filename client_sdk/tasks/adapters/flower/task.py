"""``foedus.from_flower``: run a Flower client, with its own training loop, as a task.

Such code reports no progress, so a thread does it instead. A long call would otherwise exceed the run's deadline.
"""

from __future__ import annotations

import copy
import hashlib
import logging
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

import numpy as np
import psutil

from .....core.parameters import current_parameters
from .....errors import ConfigError
from .....models.layout import Layout, Role
from .....models.modelfile import Model
from .....models.site_state import SiteState
from .....planning.ported_training import PortedTraining
from ....task import JobOrigin, LocalResult, Measurement, TrainingJob, current_evaluation, no_check
from ...array_task import ArrayTask
from .arrays import Arrays, infer_roles, seed_generators, to_arrays
from .config import ROUNDS_KEY, find_project, load_run_config, set_rounds
from .telemetry import disable_telemetry

if TYPE_CHECKING:
    from .app import FlowerApp, Reply

log = logging.getLogger(__name__)

STATE_GROUP = "flower-context"

Config = Mapping[str, Any] | Callable[[int], Mapping[str, Any]]
INTERVAL_SECONDS = 1.0
BUSY_SHARE = 0.01  # of one CPU


def from_flower(
    client: Any,
    *,
    name: str = "flower",
    initial: Any = None,
    config: Config | None = None,
    evaluate_config: Config | None = None,
    run_config: Mapping[str, Any] | None = None,
    node_config: Mapping[str, Any] | None = None,
    project: str | os.PathLike[str] | None = None,
    roles: Mapping[str, Role] | None = None,
    arrayrecord_key: str = "arrays",
    configrecord_key: str = "config",
    weighted_by_key: str = "num-examples",
) -> FlowerTask:
    """Create a task from an unmodified Flower client. The plan replaces the ``ServerApp`` and its strategy.

    ::

        task = foedus.from_flower(app, initial=Net, config={"lr": 0.01})

    The client keeps its own training loop, so DP-SGD is refused, and the plan's optimizer, epochs and batch size have
    no effect. The plan's ``[training.parameters]`` override ``config``, ``evaluate_config`` and ``run_config``. The
    plan's rounds replace "num-server-rounds". See docs/guides/flower.md.

    ``training.proximal_mu`` is passed on in the config, for a client that implements FedProx. A metric such as
    "eval_loss" is also reported as "loss". A training reply must have one ``ArrayRecord``, with the shapes that were
    sent. Changes to ``context.state`` during evaluation are discarded. There are no checkpoints within a round, and a
    cancelled call runs to its end.

    Args:
        client: A ``ClientApp``, a ``client_fn``, or a ``NumPyClient`` or its class.
        name: Name by which plans refer to the task.
        initial: The initial model, or a function without arguments that builds it: a PyTorch module, a ``state_dict``,
            an ``ArrayRecord``, ``Parameters`` or a list of arrays. Defaults to the client's ``get_parameters``, which
            the Message API lacks.
        config: The config that the strategy sends for training, or a function of the round number that returns it.
            "server-round" is added.
        evaluate_config: The same for evaluation.
        run_config: Overrides of ``[tool.flwr.app.config]`` in the app's ``pyproject.toml``.
        node_config: Defaults of ``context.node_config``, which a site overrides with ``--with KEY=VALUE``.
        project: The folder of the app's ``pyproject.toml``. By default it is searched for above the client's source.
        roles: Roles by array name; unnamed arrays are "0", "1" and so on. By default, PyTorch's floating-point buffers
            are buffers, integer arrays are counters, and the rest is trainable.
        arrayrecord_key: The name of the ``ArrayRecord`` in messages, as in Flower's ``FedAvg``.
        configrecord_key: The name of the ``ConfigRecord``.
        weighted_by_key: The metric with the number of examples.

    Raises:
        ConfigError: The client cannot train or uses Flower's secure aggregation, or ``project`` is no Flower app.
    """
    disable_telemetry()
    from .app import FlowerApp, RecordKeys

    app = FlowerApp(client, RecordKeys(arrayrecord_key, configrecord_key, weighted_by_key))
    file = Path(project) if project is not None else find_project(client, sys._getframe(1).f_code.co_filename)
    return FlowerTask(
        name=name,
        app=app,
        initial_model=initial,
        configs={"train": config or {}, "evaluate": evaluate_config or {}},
        run_config=(load_run_config(file) if file else {}) | dict(run_config or {}),
        node_config=dict(node_config or {}),
        roles=dict(roles or {}),
    )


@dataclass(frozen=True, kw_only=True, eq=False)
class FlowerTask:
    """A task that delegates training and evaluation to a Flower client. Create it with ``from_flower``.

    Training does not seed the global generators. The server knows ``job.seed``, and could otherwise remove any noise
    that the client adds for privacy.
    """

    name: str
    app: FlowerApp
    initial_model: Any
    configs: Mapping[str, Config]
    run_config: Mapping[str, Any]
    node_config: Mapping[str, Any]
    roles: Mapping[str, Role]
    _warnings: set[str] = field(default_factory=set, repr=False)

    reports_steps = False

    def with_site_parameters(self, parameters: Mapping[str, Any]) -> FlowerTask:
        """Return the task of a site that has these entries in its ``node_config``."""
        if self.app.is_instance:
            raise ConfigError(
                f"task {self.name!r} wraps one Flower client object, which cannot read a site's node_config",
                hint="pass a ClientApp or a client_fn to from_flower, or create one client and task for each site",
            )
        return replace(self, node_config={**self.node_config, **parameters})

    def partition(self, num_sites: int) -> list[FlowerTask]:
        """Return one task per site, with "partition-id" and "num-partitions" as in a Flower simulation."""
        return [self.with_site_parameters({"partition-id": i, "num-partitions": num_sites}) for i in range(num_sites)]

    def layout(self) -> Layout:
        """Return the layout of the initial model."""
        return self._task.layout()

    def initial(self, seed: int) -> Model:
        """Build the initial model with the generators of ``random``, NumPy and PyTorch seeded from ``seed``."""
        return self._task.initial(seed)

    def build_initial_module(self) -> Any:
        """Return a new PyTorch module, or None if the initial model is only arrays."""
        if self.initial_model is None or not hasattr(model := self._build_initial(0), "load_state_dict"):
            return None
        if model is self.initial_model:
            return copy.deepcopy(model)
        return model

    def describe_ported(self) -> PortedTraining:
        """Return what a site's review needs to know about the client."""
        return PortedTraining(has_own_loop=True)

    def train(self, received: Model, job: TrainingJob) -> LocalResult:
        """Send the client a training message. Raise ConfigError if the plan's algorithm corrects gradients."""
        if job.corrector is not None and job.corrector.required:
            raise ConfigError(
                f"the plan's algorithm corrects gradients, but task {self.name!r} is a Flower client with its own "
                "loop; remove [algorithm], and set training.proximal_mu if the client implements FedProx"
            )
        with report_activity(job.report):
            return self._task.train(received, job)

    def private_terms(self, job: TrainingJob) -> NoReturn:  # noqa: ARG002
        """Refuse DP-SGD."""
        raise ConfigError(  # a hint would stay at the site, but the fix is the operator's
            f"task {self.name!r} cannot use DP-SGD: a Flower client runs its own training loop, so the privacy ledger "
            "cannot vouch for its sampling, clipping and noise; port its model, loss and data to a foedus.TorchTask, "
            'use central DP with privacy.unit = "site", or write privacy = "none" in the plan and have each site join '
            "with --max-epsilon none"
        )

    def train_privately(self, received: Model, job: TrainingJob) -> NoReturn:  # noqa: ARG002
        """Refuse DP-SGD."""
        self.private_terms(job)

    def evaluate(self, model: Model) -> Measurement:
        """Send the client an evaluation message."""
        return self.evaluate_interruptibly(model, no_check)

    def evaluate_interruptibly(self, model: Model, check: Callable[[], None]) -> Measurement:
        """Evaluate, calling ``check`` as a sign of progress. A cancellation takes effect when the client returns."""
        with report_activity(lambda _seconds: check()):
            measured = self._task.evaluate(model)
        check()
        return measured

    @cached_property
    def _task(self) -> ArrayTask:
        model = self._build_initial(0)
        arrays = to_arrays(model)
        names = list(arrays)  # a layout sorts by role, but clients rely on the order
        kept = arrays if self.app.is_instance and self.initial_model is None else None  # training changes an instance
        return ArrayTask(
            name=self.name,
            initial=lambda seed: kept or to_arrays(self._build_initial(seed)),
            train=lambda received, job: self._train({name: received[name] for name in names}, job),
            evaluate=lambda received: self._evaluate({name: received[name] for name in names}),
            roles=infer_roles(model, arrays) | dict(self.roles),
        )

    def _build_initial(self, seed: int) -> Any:
        from .app import make_context

        with seed_generators(seed):
            if (model := self.initial_model) is None:  # the operator has no partition, and any will do
                node_config = {"partition-id": 0, "num-partitions": 1, **self.node_config}
                return self.app.get_parameters(make_context(0, 0, node_config, self.run_config, b""))
            is_factory = isinstance(model, type) or (callable(model) and not hasattr(model, "state_dict"))
            return model() if is_factory else model

    def _train(self, arrays: Arrays, job: TrainingJob) -> tuple[Arrays, int, dict[str, Any]]:
        mu, before = job.training.proximal_mu, _read_state(job.state)
        settings = ({"proximal-mu": mu, "proximal_mu": mu} if mu else {}) | job.training.parameters
        origin = JobOrigin(job.run, job.round, job.site, job.rounds)
        reply, after = self._call("train", arrays, origin, settings, before)
        if after != before:
            job.state.put(STATE_GROUP, {"records": np.frombuffer(after, np.uint8)} if after else {})
        return reply.arrays, reply.num_examples, reply.metrics

    def _evaluate(self, arrays: Arrays) -> tuple[int, dict[str, Any]]:
        origin, state = current_evaluation()
        before = _read_state(state)
        reply, after = self._call("evaluate", arrays, origin, current_parameters(), before)
        if after != before:
            self._warn("the Flower client changes context.state in evaluation, but only changes in training are kept")
        return reply.num_examples, reply.metrics

    def _call(
        self, kind: str, arrays: Arrays, origin: JobOrigin, settings: Mapping[str, Any], state: bytes
    ) -> tuple[Reply, bytes]:
        from .app import encode_state, make_context

        own = self.configs[kind]
        rounds = max(origin.rounds, origin.round)  # an extended run keeps its first length
        given = own(origin.round) if callable(own) else own
        config = {**set_rounds(given, rounds), **settings, "server-round": origin.round}
        run_config = {**set_rounds({ROUNDS_KEY: 1, **self.run_config}, rounds), **settings}
        context = make_context(_to_id(origin.run), _to_id(origin.site), self.node_config, run_config, state)
        return self.app.run(kind, arrays, config, context), encode_state(context)

    def _warn(self, text: str) -> None:
        if text not in self._warnings:
            self._warnings.add(text)
            log.warning("%s", text)


def _read_state(state: SiteState) -> bytes:
    if not state.lost and STATE_GROUP not in state.list_groups():  # a client without state also runs under gossip
        return b""
    stored = state.get(STATE_GROUP, exact=False)
    return stored["records"].tobytes() if stored else b""


def _to_id(name: str) -> int:
    return int.from_bytes(hashlib.sha256(name.encode()).digest()[:8], "big") >> 1


@contextmanager
def report_activity(report: Callable[[int], None]) -> Iterator[None]:
    """Call ``report`` from a thread with the number of seconds in which this process or its children have computed.

    Blocked code makes no reports, so the site still detects a hang. The thread ends when ``report`` raises.
    """
    done = threading.Event()

    def watch() -> None:
        seconds, before = 0, time.process_time()
        with suppress(Exception):  # a cancellation, which the caller notices once the block ends
            while not done.wait(INTERVAL_SECONDS):
                used = _measure_cpu_seconds()
                if abs(used - before) >= BUSY_SHARE * INTERVAL_SECONDS:  # it falls when a child exits
                    seconds += 1
                    report(seconds)
                before = used

    thread = threading.Thread(target=watch, name="foedus-activity", daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def _measure_cpu_seconds() -> float:
    """Return the CPU time of this process and its children, without that of the calling thread."""
    total = 0.0
    for child in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):
            total += sum(child.cpu_times()[:2])
    return total + time.process_time() - time.thread_time()
