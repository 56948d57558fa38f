"""A whole federation in this process under virtual time: the server's own code, real tasks, simulated machines.

::

    run = run_in_time(plan, {"north": task, "south": task}, Fleet(Machine(step_seconds=0.1), spread=1.0), seed=0)
    run.seconds, run.reached(0.8), run.model

Rounds are opened, collected, combined, recorded and evaluated by what drives them in production. In place of gRPC and
mutual TLS there are function calls, and in place of waiting the clock is moved. The same tasks, plan, fleet and seed
give the same models byte for byte, unless the plan has noise, which nobody can repeat.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Coroutine, Mapping
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from types import TracebackType
from typing import Any, Self

from ...client_sdk.task import Task
from ...core.files import disable_fsync, private_folder
from ...errors import ConfigError, Deadlock, ServerUnreachable
from ...modelfile import Model, ModelFile, model_sha256, write_model
from ...plan import Plan
from ...server.config import Aggregation, ServerConfig, ServerHome
from ...server.rounds.peers import list_merged
from ...server.storage.records import Run, RunState
from ...server.validation import prepare_plan, validate_initial_model
from .fleet import INSTANT_FLEET, Fleet
from .loop import LoopClock, VirtualLoop, run_virtually
from .peer_transport import FEDERATION, PeerNetwork
from .server import VirtualServer
from .site import VirtualSite, carrying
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
    """Do one run, from its submission to its end; nothing waits, whatever the clock says.

    Args:
        plan: of the run, as it would be submitted.
        tasks: by the name of the site that has it. Those of ``simulations.attacks`` may be among them.
        fleet: what machines the sites have.
        seed: of everything that is left to chance about the machines; the plan has its own.
        initial: the first model; unset, what the task of the first site that can do the run begins with.
        seconds: after so many virtual seconds the run is stopped.

    Raises:
        ConfigError: the plan cannot be run, or not here.
        Deadlock: the run waits for what can never come, such as more sites than there are.
    """

    async def main() -> TimedRun:
        async with VirtualFederation(tasks, fleet, seed=seed) as federation:
            return await federation.run(plan, initial, seconds=seconds)

    return run_virtually(main())


class VirtualFederation:
    """A server and its sites while an ``async with`` block lasts, on a ``VirtualLoop``.

    Args:
        tasks, fleet, seed: as for ``run_in_time``.
        config: the server's settings.

    Attributes:
        server: the one that is up, whose ``fed`` and ``runs`` are the real ones; None while there is none.
        stints: what the sites have done so far.
    """

    def __init__(
        self, tasks: Mapping[str, Task], fleet: Fleet = INSTANT_FLEET, *, seed: int = 0, config: ServerConfig = CONFIG
    ) -> None:
        if not tasks:
            raise ConfigError("a federation has at least one site")
        self.tasks, self.fleet, self.seed, self.config = dict(tasks), fleet, seed, config
        self.server: VirtualServer | None = None
        self.stints: list[Activity] = []
        self._sites: dict[str, VirtualSite] = {}
        self._num_runs = 0
        self._background: set[asyncio.Task[None]] = set()
        self._left_open = ExitStack()

    async def __aenter__(self) -> Self:
        loop = asyncio.get_running_loop()
        if not isinstance(loop, VirtualLoop):
            raise ConfigError("a virtual federation needs a virtual loop", hint="begin with run_virtually(main())")
        self._loop, self._started = loop, asyncio.Event()
        self._failure: asyncio.Future[None] = loop.create_future()
        self._left_open.enter_context(disable_fsync())
        self._folder = Path(self._left_open.enter_context(TemporaryDirectory(prefix="foedus-virtual-")))
        server, office = self._start(), PeerNetwork(self._folder / "post", carrying(self._sites))
        for name, task in self.tasks.items():
            server.enrol(name, office.attach(name).record.signing_key)
            machine, folder = self.fleet.machine(name, self.seed), private_folder(self._folder / "sites" / name)
            site = VirtualSite(name, task, machine, self.seed, server.clock, folder, office, self._begin, self.stints)
            site.meet(server)
            self._sites[name] = site
            self._begin(site.live())
        await asyncio.sleep(0)  # in which they connect
        return self

    async def __aexit__(
        self, _kind: type[BaseException] | None, _error: BaseException | None, _trace: TracebackType | None
    ) -> None:
        with self._left_open:
            tasks = list(self._background)
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            if self.server is not None:
                await self.server.kill()

    def submit(self, plan: Plan, initial: Model | None = None) -> Run:
        """Begin a run, after the checks that any submission goes through; ``finished`` waits for it.

        Raises:
            ConfigError: the plan cannot be run, or not here.
            ServerUnreachable: there is no server at the moment.
        """
        if self.server is None:
            raise ServerUnreachable("the server is down")
        if plan.protection != "none" or plan.evaluation.protection != "none":
            raise ConfigError("simulated sites take part in no secure sums", hint='take protection "none"')
        plan, blobs = prepare_plan(plan), self.server.fed.blobs
        task = next((task for task in self.tasks.values() if task.name == plan.task), None)
        if task is None:
            raise ConfigError(f"no site has a task {plan.task!r}")
        model = write_model(blobs.scratch("submitted"), initial or task.initial(plan.seed))
        validate_initial_model(plan, model.path)
        sha256 = model.digest()
        blobs.adopt(model.path, sha256)
        self._num_runs += 1
        id = hashlib.sha256(f"foedus/virtual-run/{self.seed}/{self._num_runs}".encode()).hexdigest()[:12]
        run = self.server.fed.runs.create(plan, sha256, id)
        self.server.runs.start(run)
        return run

    async def run(self, plan: Plan, initial: Model | None = None, *, seconds: float = float("inf")) -> TimedRun:
        """``submit`` and ``finished`` in one."""
        return await self.finished(self.submit(plan, initial).id, seconds=seconds)

    async def finished(self, id: str, *, seconds: float = float("inf")) -> TimedRun:
        """Wait until a run has ended or is paused; what it has come to.

        Args:
            id: of the run.
            seconds: after so many it is stopped.

        Raises:
            Deadlock: it waits for what can never come.
        """
        ends = self._loop.time() + seconds
        while True:
            while self.server is None:  # another one may have been killed since it started
                await self._started.wait()
            run = self.server.fed.runs.find(id)
            if run.state.terminal or run.state is RunState.PAUSED:
                return self._timed(self.server, run)
            if self._loop.time() >= ends:
                await self.server.runs.stop(id)
                continue
            over = asyncio.ensure_future(self.server.runs.wait(id))
            stuck = asyncio.ensure_future(self._loop.stuck())
            left = None if ends == float("inf") else ends - self._loop.time()
            await asyncio.wait({over, stuck, self._failure}, timeout=left, return_when=asyncio.FIRST_COMPLETED)
            if self._failure.done():
                self._failure.result()
            if stuck.done() and not over.done():
                raise Deadlock(f"run {id} cannot go on: {self.server.fed.runs.find(id).reason or 'nobody is left'}")
            over.cancel()
            stuck.cancel()

    def own_models(self, id: str) -> dict[str, Model]:
        """The model of each site that has one of a gossip run, as it is now."""
        return {name: model for name, site in self._sites.items() if (model := site.own_model(id)) is not None}

    async def leave(self, site: str) -> None:
        """Tell a site to stop, as SIGTERM does; this returns when others have what a gossip run would miss.

        It comes back after its machine's ``away_seconds``, unless these are infinite.
        """
        await self._sites[site].leave()

    def kill(self, site: str) -> None:
        """Kill a site as ``kill -9`` does; it comes back as after ``leave``."""
        self._sites[site].kill()

    async def crash(self, down_seconds: float = 0.0) -> None:
        """Kill the server as ``kill -9`` does, and start it again from its records.

        The sites go on with what they are doing, and connect again as soon as there is a server. If that is at once,
        and no deadline was near, the run goes on as if nothing had happened, and to the same models.
        """
        if self.server is None:
            raise ServerUnreachable("the server is down already")
        killed, self.server = self.server, None
        self._started.clear()
        for site in self._sites.values():
            site.meet(None)
        await killed.kill()
        await asyncio.sleep(down_seconds)
        server = self._start()
        for site in self._sites.values():
            site.meet(server)
        server.recover()

    def _start(self) -> VirtualServer:
        self.server = VirtualServer(ServerHome(self._folder), self.config, LoopClock(self._loop))
        self._started.set()
        return self.server

    def _begin(self, what: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Let a site do something; if that fails, and not by its task's own code, so does the simulation."""
        task = asyncio.create_task(what)
        self._background.add(task)
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._background.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None and not self._failure.done():
            self._failure.set_exception(error)

    def _timed(self, server: VirtualServer, run: Run) -> TimedRun:
        last = server.fed.rounds.last(run.id)
        sha256 = last.latest[0] if last else run.initial_sha256
        model = ModelFile.open(server.fed.blobs.path(sha256)).read()
        if last is not None and (holders := server.fed.gossip.list_holders(run.id, last.number + 1)):
            model = self.own_models(run.id)[min(list_merged(server.fed, run, last) or holders)]
            sha256 = model_sha256(model)
        return TimedRun(
            run=run,
            rounds=tuple(server.fed.rounds.all(run.id)),
            model=model,
            model_sha256=sha256,
            seconds=self._loop.time() - run.created,
            stints=tuple(stint for stint in self.stints if stint.ended >= run.created),
        )
