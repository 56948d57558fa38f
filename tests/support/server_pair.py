"""A server and its standby as real processes on PostgreSQL and S3, with sites, faults and checks of the outcome."""

import json
import shutil
import signal
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections import Counter
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import failover_task
import numpy as np
import psutil
from foedus.errors import ConnectionFailed
from foedus.models.layout import Role
from foedus.models.modelfile import ModelFile
from foedus.server.storage.audit_log import verify_audit_log
from foedus.server.storage.database import Store
from foedus.server.storage.database.postgres import PostgresBackend
from on_postgres import number_parameters
from plain_runs import OpenFederation, plain_plan
from services import reserve_port

FAULTY = [sys.executable, str(Path(__file__).with_name("faulty_server.py"))]
PATIENCE_SECONDS = 90
ROUNDS = 3
ALARMS = {"run_paused", "run_failed", "run_held", "run_broke", "rollback_detected", "rounds_lost", "call_broke"}


class Trial:
    """A local federation of sites s0, s1 and so on, which share one process."""

    def __init__(self, fed):
        self.fed, self.folder, self.num_sites, self.size = fed, fed.folder, 0, 0

    def add_sites(self, count, size=1000, policy=None):
        self.num_sites, self.size = count, size
        for index in range(count):
            parameters = {"index": index, "folder": str(self.folder), "size": size}
            self.fed.add_site(f"s{index}", failover_task.ENTRY, parameters, policy=policy)
        self.fed.sign_roster()
        self.start_sites()

    def start_sites(self):
        homes = [str(self.folder / f"s{index}") for index in range(self.num_sites)]
        self.spawn("sites", [sys.executable, failover_task.__file__, *homes])
        self.wait_for_sites()

    def wait_for_sites(self):
        self.until(lambda: sum(site.connected for site in self.fed.client.sites()) == self.num_sites, "all sites")

    def spawn(self, name, command, **options):
        with (self.folder / f"{name}.log").open("ab") as log:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, **options)
        self.fed.processes[name] = process
        return process

    def make_plan(self, **fields):
        values = {"name": "toy", "task": "toy", "rounds": ROUNDS, "training": {"steps": 1}}
        return plain_plan(**values | {"cohort": {"minimum": self.num_sites}} | fields)

    def submit(self, seed=0, **fields):
        return self.fed.submit(self.make_plan(**fields), failover_task.make(size=self.size).initial(seed))

    def read_model(self, run, which="last"):
        self.fed.fetch(run, which, self.folder / "fetched.safetensors", overwrite=True)
        return np.array(ModelFile.open(self.folder / "fetched.safetensors").vector(Role.TRAINABLE))

    def list_trained(self, run, index):
        path = self.folder / f"trained-{run}-{index}"
        return list(map(int, path.read_text().split())) if path.exists() else []

    def read_log(self, name):
        return [json.loads(line) for line in self.fed.log(name).split("\n")[:-1] if line.startswith('{"time"')]

    def count_logged(self, name, event):
        return sum(entry.get("event") == event for entry in self.read_log(name))

    def until(self, condition, what):
        deadline = time.monotonic() + PATIENCE_SECONDS
        while time.monotonic() < deadline:
            with suppress(ConnectionFailed, urllib.error.URLError, ConnectionError):
                if value := condition():
                    return value
            time.sleep(0.1)
        logs = "".join(f"\n== {name}\n{self.fed.log(name)[-3000:]}" for name in self.fed.processes)
        raise AssertionError(f"not within {PATIENCE_SECONDS} s: {what}{logs}")


class ServerPair(Trial):
    """The servers are called "server" and "standby", whichever is active."""

    def __init__(self, fed):
        super().__init__(fed)
        self.web_ports = {"server": fed.web_port}
        self.first_rounds = {}  # by run, as committed before the fault

    def start(self, name):
        """Start a server, and wait until it is active or a standby."""
        self.launch(name)
        self.wait_for_role(name)

    def launch(self, name):
        with (self.folder / f"{name}.log").open("a") as log:
            log.write('\n{"time": "", "event": "launched"}\n')
        if name in self.web_ports:
            self.spawn(name, [*FAULTY, "server", "up", str(self.folder / name)])
        else:
            self.web_ports[name] = self.fed.start_standby(command=FAULTY)

    def wait_for_role(self, name, *events):
        """Wait until the server's latest change of role is one of these, by default to active or standby."""
        waits = ("standby_began", "database_awaited", "credentials_awaited")
        changes = ("server_started", *waits, "lease_lost", "server_stopped", "launched")

        def find_latest():
            return [None, *(entry["event"] for entry in self.read_log(name) if entry.get("event") in changes)][-1]

        self.until(lambda: find_latest() in (events or changes[:2]), f"{name} logs {events or changes[:2]}")

    def get(self, name, page):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            with opener.open(f"http://127.0.0.1:{self.web_ports[name]}{page}", timeout=PATIENCE_SECONDS) as reply:
                return reply.status, reply.read().decode()
        except urllib.error.HTTPError as error:
            with error:
                return error.code, ""

    def find_roles(self):
        """Wait until one server is active and the other a standby, and return their names in that order."""

        def find():
            codes = {self.get(name, "/readyz")[0]: name for name in self.web_ports}
            return (codes[200], codes[503]) if len(codes) == 2 else None

        active, standby = self.until(find, "an active server and a standby")
        self.wait_for_role(standby, "standby_began")
        return active, standby

    # Faults

    def order(self, name, step, fault):
        """Make a server fail at a step. See ``faulty_server``."""
        path = self.folder / "order"
        path.write_text(json.dumps({"step": step, "fault": fault}))
        path.rename(self.folder / f"{name}.order")

    def wait_until_frozen(self, name):
        self.until(lambda: psutil.Process(self.fed.processes[name].pid).status() == "stopped", f"{name} is frozen")

    def freeze(self, name):
        self.fed.processes[name].send_signal(signal.SIGSTOP)
        self.wait_until_frozen(name)

    def thaw(self, name):
        self.fed.processes[name].send_signal(signal.SIGCONT)

    def wake(self, name):
        """Wake a deposed server, and check that it becomes a standby in the same process without serving again."""
        before = len(self.read_log(name))
        self.thaw(name)
        self.wait_for_role(name, "standby_began")
        assert [entry.get("event") for entry in self.read_log(name)[before:]][-2:] == ["lease_lost", "standby_began"]
        assert self.fed.processes[name].poll() is None

    def destroy(self, name):
        """Kill a server, and delete everything in its home but the three files that an operator would copy."""
        self.fed.kill(name)
        shutil.rmtree(self.folder / name / "state")

    def replace_killed(self, name):
        """Wait until a server has been killed, delete its disk, and start it again once the other has the lease."""
        assert self.fed.processes[name].wait(PATIENCE_SECONDS) == -signal.SIGKILL
        self.destroy(name)
        (other,) = self.web_ports.keys() - {name}
        self.wait_for_role(other, "server_started")
        self.start(name)

    @contextmanager
    def in_mid_round(self, **fields):
        """Yield a run in whose second round all sites are training or done. Site s0 trains until the block exits."""
        self.wait_for_sites()
        with self.holding(2):
            run = self.submit(**fields)
            self.until(lambda: all(2 in self.list_trained(run, index) for index in range(self.num_sites)), "round 2")
            if "protection" not in fields:
                self.until(lambda: self.count_accepted(run, 2) == self.num_sites - 1, "the other sites' updates")
            assert [row[0] for row in self.list_rounds(run)] == ["evaluated", "collecting"]
            self.first_rounds[run] = self.list_rounds(run)[0]
            yield run

    @contextmanager
    def holding(self, round):
        """Keep site s0 training in a round until the block exits."""
        (gate := self.folder / f"hold-0-{round}").touch()
        try:
            yield
        finally:
            gate.unlink()

    # The outcome

    @contextmanager
    def open_database(self):
        with closing(Store(PostgresBackend(self.fed.database, read_only=True))) as store:
            yield store

    def query(self, sql, *values):
        with self.open_database() as store:
            return [tuple(row) for row in store.query(number_parameters(sql), *values)]

    def list_rounds(self, run):
        return self.query("SELECT state, attempt, model_sha256 FROM rounds WHERE run = ? ORDER BY number", run)

    def count_accepted(self, run, round):
        sql = "SELECT 1 FROM participations WHERE run = ? AND round = ? AND phase = 'train' AND verdict = 'accepted'"
        return len(self.query(sql, run, round))

    def finish(self, run):
        """Wait for a run, check that the faults have left no trace in it, and return its last model."""
        self.until(lambda: self.fed.client.status(run).state not in ("queued", "running"), "the end of the run")
        status = self.fed.client.status(run)
        assert (status.state, status.reason) == ("finished", "")
        assert self.first_rounds.get(run) in (None, self.list_rounds(run)[0])
        numbers = list(range(1, status.plan["rounds"] + 1))
        assert [row[1] for row in self.list_rounds(run)] == [1] * len(numbers), "no round needed a second attempt"
        assert [self.count_accepted(run, number) for number in numbers] == [self.num_sites] * len(numbers)
        assert [self.list_trained(run, index) for index in range(self.num_sites)] == [numbers] * self.num_sites
        with self.open_database() as store:
            verify_audit_log(store)
            events = [(row[0], json.loads(row[1])) for row in store.query("SELECT name, fields FROM events")]
        commits = Counter(
            fields["round"] for name, fields in events if (name, fields.get("run")) == ("round_committed", run)
        )
        assert commits == dict.fromkeys(numbers, 1)
        logged = {entry.get("event") for name in self.web_ports for entry in self.read_log(name)}
        assert not ALARMS & {*logged, *(name for name, _ in events)}
        return self.read_model(run)


@contextmanager
def open_federation(folder, **options):
    """Yield a local federation whose processes are killed at the end, even if they are frozen."""
    folder.mkdir(exist_ok=True)
    with OpenFederation(folder, **options) as fed:
        try:
            yield fed
        finally:
            for name in fed.processes:
                fed.kill(name)


@contextmanager
def open_pair(folder, database, storage, **settings):
    """Yield a pair whose servers have not been started."""
    with ExitStack() as stack:
        options = {"database": database, "storage": storage, "other_addresses": [f"127.0.0.1:{reserve_port(stack)}"]}
        yield ServerPair(stack.enter_context(open_federation(folder, settings=settings, **options)))


@contextmanager
def run_pair(folder, database, storage, num_sites, size=1000, policy=None, **settings):
    """Yield a pair with both servers and the sites running."""
    with open_pair(folder, database, storage, **settings) as pair:
        pair.start("server")
        pair.start("standby")
        pair.add_sites(num_sites, size, policy)
        yield pair


def train_undisturbed(folder, num_sites, size=1000, **fields):
    """Return the last model of a run on a default server, with SQLite and local files."""
    with open_federation(folder) as fed:
        fed.start_server()
        trial = Trial(fed)
        trial.add_sites(num_sites, size)
        return trial.read_model(fed.client.wait(trial.submit(**fields), PATIENCE_SECONDS).id)


def average_by_definition(w_D, num_sites, rounds=ROUNDS):
    """Return the model that federated averaging reaches from ``w_D``."""
    for round in range(1, rounds + 1):
        w_D = w_D + np.mean([failover_task.compute_update(w_D, index, round) for index in range(num_sites)], axis=0)
    return w_D
