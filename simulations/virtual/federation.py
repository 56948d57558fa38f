"""A federation in virtual time: the production server and site worker on simulated machines.

::

    run = run_in_time(plan, {"north": task, "south": task}, Fleet(Machine(step_seconds=0.1), spread=1.0), seed=0)
    run.seconds, run.reached(0.8), run.model

Function calls replace gRPC and mutual TLS, and the clock jumps instead of waiting. The same tasks, plan, fleet and seed
give bit-identical models, unless the plan adds DP noise, which is never seeded.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Coroutine, Mapping
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from types import TracebackType
from typing import Any, Self

from ...algorithms.personalised import personalise_all
from ...client_sdk.task import Task
from ...client_sdk.training.algorithm.structure import poll_structure
from ...client_sdk.training.frozen_source import with_own_base
from ...core.files import disable_fsync, private_folder
from ...errors import ConfigError, Deadlock, NotFound, ServerUnreachable, TaskFailed
from ...models.modelfile import Model, ModelFile, round_sha256, write_model
from ...models.site_state import SiteState
from ...plan import Plan
from ...planning.resolver import RunSpec
from ...planning.validation import validate_initial_model
from ...protos.messages import Outcome, Phase, Release, Work
from ...server.config import Aggregation, ServerConfig, ServerHome
from ...server.notices import check_recent_weights, record_notice
from ...server.rounds.peers import list_merged
from ...server.storage.bases import scratch_files, split_model
from ...server.storage.blobs import WrittenFile
from ...server.storage.records import Run, RunState
from ..ledger import describe_spent_privacy
from ..resolution import resolve_for_tasks, select_sites
from .fleet import INSTANT_FLEET, Fleet
from .loop import LoopClock, VirtualLoop, run_virtually
from .peer_transport import FEDERATION, PeerNetwork
from .server import VirtualServer
from .site import VirtualSite
from .timed_run import Activity, TimedRun

CONFIG = ServerConfig(federation=FEDERATION, address="virtual:1", aggregation=Aggregation(threads=1))


def run_in_time(
    plan: Plan,
    tasks: Mapping[str, Task],
    fleet: Fleet = INSTANT_FLEET,
    *,
    seed: int = 0,
    initial: Model | None = None,
    seconds: float = float("inf"),
) -> TimedRun:
    """Simulate one run from submission to completion.

    Args:
        plan: the run's plan.
        tasks: each site's task, by site name; may include attackers from ``simulations.attacks``.
        fleet: the sites' speeds, links and failure rates.
        seed: the seed for the fleet's randomness, separate from the plan's seed.
        initial: the initial model; by default that of the first site with the plan's task.
        seconds: stop the run after this much virtual time.

    Raises:
        ConfigError: the plan is invalid or cannot be simulated.
        Deadlock: the run can never proceed, for example because it needs more sites than exist.
    """

    async def main() -> TimedRun:
        async with VirtualFederation(tasks, fleet, seed=seed) as federation:
            if federation.server is not None:  # nobody fixes a simulated site's task, so do not retry it for days
                federation.server.fed.permanent_codes = frozenset({TaskFailed.__name__})
            return await federation.run(plan, initial, seconds=seconds)

    return run_virtually(main())


class VirtualFederation:
    """An async context manager that runs a server and its sites. Use it inside ``run_virtually``.

    Args:
        tasks: each site's task, by site name.
        fleet: the sites' speeds, links and failure rates.
        seed: the seed for the fleet's randomness.
        config: the server's settings.

    Attributes:
        server: the running server; None while it is down.
        stints: the sites' completed transfers and computations.
    """

    def __init__(
        self, tasks: Mapping[str, Task], fleet: Fleet = INSTANT_FLEET, *, seed: int = 0, config: ServerConfig = CONFIG
    ) -> None:
        if not tasks:
            raise ConfigError("a federation needs at least one site")
        self.tasks, self.fleet, self.seed, self.config = dict(tasks), fleet, seed, config
        self.server: VirtualServer | None = None
        self.stints: list[Activity] = []
        self._sites: dict[str, VirtualSite] = {}
        self._specs: dict[str, RunSpec] = {}
        self._num_runs = 0
        self._background: set[asyncio.Task[None]] = set()
        self._exit_stack = ExitStack()

    async def __aenter__(self) -> Self:
        loop = asyncio.get_running_loop()
        if not isinstance(loop, VirtualLoop):
            raise ConfigError(
                "a simulated federation needs the virtual-time event loop", hint="start it with run_virtually(main())"
            )
        self._loop, self._started = loop, asyncio.Event()
        self._failure: asyncio.Future[None] = loop.create_future()
        self._exit_stack.enter_context(disable_fsync())
        self._folder = Path(self._exit_stack.enter_context(TemporaryDirectory(prefix="foedus-virtual-")))
        server, network = self._start(), PeerNetwork(self._folder / "post", self._transfer)
        for name, task in self.tasks.items():
            server.enrol(name, network.attach(name).record.signing_key)
            machine, folder = self.fleet.machine(name, self.seed), private_folder(self._folder / "sites" / name)
            site = VirtualSite(name, task, machine, self.seed, server.clock, folder, network, self._spawn, self.stints)
            site.set_server(server)
            self._sites[name] = site
            self._spawn(site.run())
        await asyncio.sleep(0)  # let the sites connect
        return self

    async def __aexit__(
        self, _kind: type[BaseException] | None, _error: BaseException | None, _trace: TracebackType | None
    ) -> None:
        with self._exit_stack:
            tasks = list(self._background)
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            if self.server is not None:
                await self.server.kill()

    def submit(self, plan: Plan, initial: Model | None = None) -> Run:
        """Resolve and start a run, from ``initial`` or the task's initial model. Await it with ``finished``.

        Raises:
            ConfigError: the plan is invalid or cannot be simulated.
            ServerUnreachable: the server is down.
        """
        if self.server is None:
            raise ServerUnreachable("the simulated server is down")
        task = next((task for task in self.tasks.values() if task.name == plan.task), None)
        if task is None:
            raise ConfigError(f"no site has a task {plan.task!r}")
        initial = with_own_base(initial, task) if initial else task.initial(plan.seed)
        spec = resolve_for_tasks(plan, self.tasks, initial)
        plan, blobs = spec.plan, self.server.fed.blobs
        if plan.mode.hides_updates or plan.evaluation.is_pooled or plan.split is not None:
            raise ConfigError(
                "sites in virtual time do not support secure aggregation or split learning",
                hint='use foedus.simulate, or write protection = "none" in the plan',
            )
        with scratch_files(blobs, "submitted") as path:
            model = write_model(path, initial)
            validate_initial_model(plan, path)
            split = split_model(WrittenFile(path, model.digest()))
            base_blobs = split.adopt(blobs)
        self._num_runs += 1
        id = hashlib.sha256(f"foedus/virtual-run/{self.seed}/{self._num_runs}".encode()).hexdigest()[:12]
        waits_for_all = plan.cohort.wait_for == "all"  # virtual sites have no budgets, for which "auto" would wait
        run = self.server.fed.runs.create(plan, split.model.sha256, id, base_blobs, waits_for_all=waits_for_all)
        if structure := poll_structure(plan, select_sites(plan, self.tasks), id):  # their reviews state none
            run = self.server.fed.runs.set_structure(id, structure)
        self._specs[id] = spec
        for notice in spec.recorded_notices:
            record_notice(self.server.fed, id, notice)
        self.server.runs.start(run)
        return run

    async def run(self, plan: Plan, initial: Model | None = None, *, seconds: float = float("inf")) -> TimedRun:
        """Submit a plan and wait for the result; see ``submit`` and ``finished``."""
        return await self.finished(self.submit(plan, initial).id, seconds=seconds)

    async def finished(self, id: str, *, seconds: float = float("inf")) -> TimedRun:
        """Wait until the run ``id`` ends or pauses, stopping it after ``seconds`` of virtual time.

        Raises:
            Deadlock: the run can never proceed.
        """
        deadline = self._loop.time() + seconds
        while True:
            while self.server is None:  # the restarted server may already have crashed again
                await self._started.wait()
            run = self.server.fed.runs.find(id)
            if run.state.terminal or run.state is RunState.PAUSED:
                return self._build_result(self.server, run)
            if self._loop.time() >= deadline:
                await self.server.runs.stop(id)
                continue
            over = asyncio.ensure_future(self.server.runs.wait(id))
            stuck = asyncio.ensure_future(self._loop.stuck())
            remaining = None if deadline == float("inf") else deadline - self._loop.time()
            await asyncio.wait({over, stuck, self._failure}, timeout=remaining, return_when=asyncio.FIRST_COMPLETED)
            if self._failure.done():
                self._failure.result()
            if stuck.done() and not over.done():
                raise Deadlock(f"run {id} is stuck: {self.server.fed.runs.find(id).reason or 'no sites remain'}")
            over.cancel()
            stuck.cancel()

    def own_models(self, id: str) -> dict[str, Model]:
        """Return each site's current model in a gossip run, omitting sites that have none."""
        models = self._list_own_models(id)
        frozen = next((dict(model.frozen) for model in models.values()), {})
        return {name: replace(model, frozen=frozen) for name, model in models.items()}

    def _list_own_models(self, id: str) -> dict[str, Model]:
        return {name: model for name, site in self._sites.items() if (model := site.own_model(id)) is not None}

    async def leave(self, site: str) -> None:
        """Stop a site as SIGTERM does, and wait until it has handed over its gossip state.

        The site returns after its machine's ``away_seconds``, unless that is infinite.
        """
        await self._sites[site].leave()

    def kill(self, site: str) -> None:
        """Kill a site as ``kill -9`` does; it comes back as after ``leave``."""
        self._sites[site].kill()

    async def crash(self, down_seconds: float = 0.0) -> None:
        """Kill the server as ``kill -9`` does, and restart it from its database after ``down_seconds``.

        Sites keep working and reconnect. With no downtime and no deadline near, the run produces the same models.
        """
        if self.server is None:
            raise ServerUnreachable("the simulated server is down already")
        killed, self.server = self.server, None
        self._started.clear()
        for site in self._sites.values():
            site.set_server(None)
        await killed.kill()
        await asyncio.sleep(down_seconds)
        server = self._start()
        for site in self._sites.values():
            site.set_server(server)
        server.recover()

    async def _transfer(self, sender: str, receiver: str, num_bytes: int) -> bool:
        return await self._sites[sender].transfer_to(self._sites[receiver], num_bytes)

    def _start(self) -> VirtualServer:
        self.server = VirtualServer(ServerHome(self._folder), self.config, LoopClock(self._loop))
        self._started.set()
        return self.server

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a background task whose failure ends the simulation."""
        task = asyncio.create_task(coroutine)
        self._background.add(task)
        task.add_done_callback(self._reap)
        return task

    def _reap(self, task: asyncio.Task[None]) -> None:
        self._background.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None and not self._failure.done():
            self._failure.set_exception(error)

    def _build_result(self, server: VirtualServer, run: Run) -> TimedRun:
        last = server.fed.rounds.last(run.id)
        sha256 = last.latest[0] if last else run.initial_sha256
        model = ModelFile.open(server.fed.blobs.path(sha256)).read()
        if last is not None and (holders := server.fed.gossip.list_holders(run.id, last.number + 1)):
            # In a gossip run, the sites hold the final model. Prefer one that has the result of the global merge.
            model = self._list_own_models(run.id)[min(list_merged(server.fed, run, last) or holders)]
            sha256 = round_sha256(model)
        model = replace(model, frozen=dict(model.frozen))  # the server's files do not outlive the simulation
        rounds = tuple(server.fed.rounds.all(run.id))
        states = {name: self._open_state(server, run, name) for name in self._sites} if run.plan.algorithm else {}
        ledgers = {name: site.get_ledger(run.id) for name, site in self._sites.items()}
        privacy, loss = describe_spent_privacy(run.plan, ledgers, (round.account for round in rounds))
        return TimedRun(
            run=run,
            rounds=rounds,
            model=model,
            site_metrics={round.number: _read_site_metrics(server, run, round.number) for round in rounds},
            personal_models=personalise_all(run.plan, model, states),
            model_sha256=sha256,
            seconds=self._loop.time() - run.created,
            stints=tuple(activity for activity in self.stints if activity.ended >= run.created),
            notices=(*server.fed.runs.list_notices(run.id), *check_recent_weights(server.fed, run)),
            privacy=privacy,
            privacy_loss=loss,
            spec=self._specs.get(run.id),
            ledgers=ledgers,
        )

    def _open_state(self, server: VirtualServer, run: Run, name: str) -> SiteState:
        """Return a site's counted state, even if the server's last message has not reached the site yet."""
        store, counted = self._sites[name].states, server.fed.participations.find_counted(run.id, name)
        store.record(Release(Work(run.id, counted.round, Phase.TRAIN), Outcome.COUNTED, counted=counted))
        try:
            return store.open_counted(run.id)
        except NotFound:
            return SiteState()


def _read_site_metrics(server: VirtualServer, run: Run, round: int) -> dict[str, Mapping[str, float]]:
    parts = server.fed.participations.in_phase(run.id, round, Phase.EVALUATE)
    return {part.site: part.metrics for part in parts if part.metrics}
