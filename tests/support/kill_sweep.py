"""Kill sweeps: one federation of real processes, in which each case loses the server or a site and restarts it.

Recovery depends on what a process has stored, so a sweep needs one case per distinct stored state:

- SIGKILL keeps the page cache and rolls back an open transaction. A kill before a commit or an fsync therefore leaves
  the state of the preceding step, and only the points after a step count. ``faulty_server`` names the steps.
- Sites are interchangeable. Of a step that repeats, the first and the last occurrence count: some are done, or all.
- A later round repeats the first, except where it replaces the first round's state.
- All secure aggregation modes share one message log and phase loop, which the ``masks`` sweep covers in full. They
  differ in the state that they rebuild from the log, so the others need one case per phase.

A test kills before a commit only to check that the lost work, such as noise, is repeated exactly.
"""

import json
import re
import signal
import sys
from collections import Counter
from itertools import count
from pathlib import Path

import numpy as np
from foedus.errors import FoedusError
from foedus.models.layout import infer_layout
from foedus.models.modelfile import Model
from foedus.plan import Cohort
from foedus.protos.v1 import operations_pb2
from foedus.server.api.operator import ask
from plain_runs import plain_plan

LAUNCHERS = Path(__file__).parents[1] / "faults"
FIVE = {"a": 0.5, "b": -1.0, "c": 2.0, "d": 0.25, "e": 1.0}
SIX = FIVE | {"x": 4.0}
# The steps that all training modes share, and that the sweep of plain rounds covers.
PLAIN_STEPS = [
    *("creating a run", "storing a signature", "setting run to running", "recording the sites", "opening round"),
    *("writing an upload", "storing an upload", "recording the train response", "closing round"),
    *("writing the model", "storing a blob", "committing round", "emptying a folder"),
    *("asking to evaluate", "recording the evaluate response", "evaluating round"),
]
FINAL_STEPS = ["deleting a blob", "setting run to finished"]
MASKING_KINDS = ("KEYS", "SHARES", "MASKED", "ACK", "UNMASK")


def find_states(steps):
    """Return a kill point for each distinct stored state of a run with these steps."""
    return {*steps, *(f"{step} #{number}" for step, number in Counter(steps).items() if number > 1)}


def omit_reports(steps):
    """Drop the sites' reports of their code and ledgers, whose number depends on timing."""
    return [step for step in steps if not re.search("recording the (code|ledger state)", step)]


def omit_plain(steps):
    return [step for step in omit_reports(steps) if step not in PLAIN_STEPS + FINAL_STEPS]


def omit_session(steps):
    return [step for step in steps if not re.search("secure aggregation|(recording|closing) [A-Z]+$", step)]


def find_phases(steps):
    """Return the kill points after the first message of each secure aggregation phase, and after the last of all."""
    messages = [step for step in steps if re.search("recording [A-Z]+$", step)]
    return {*messages, f"{messages[-1]} #{messages.count(messages[-1])}"}


def list_phases(kinds, num_sites):
    """Return the kill points that ``find_phases`` should find in a session with these kinds of message."""
    return [*(f"recording {kind}" for kind in kinds), f"recording {kinds[-1]} #{num_sites}"]


def make_model(value, size=4):
    arrays = {"w": np.full(size, value, np.float32)}
    return Model.of(infer_layout(arrays), arrays)


def make_secure_plan(num_sites, **keys):
    """Return a plan for one round of the toy task, by default under masks and with all sites."""
    defaults = {
        "rounds": 1,
        "cohort": Cohort(minimum=num_sites, quorum=num_sites, deadline_seconds=60),
        "protection": "masks",
        "aggregator": {"weighting": "uniform"},
    }
    return plain_plan(name="toy", task="toy", training={"steps": 1}, **defaults | keys)


class Sweep:
    """Starts a trial's server, and kills it or a site at chosen points.

    Attributes:
        steps: The server's steps in the run of ``trace``.
        site_steps: Those of the site x.
        start: The value in the latest run's initial model. It differs by run, as sites refuse two sums from one model.
    """

    def __init__(self, trial):
        self.trial, self.fed = trial, trial.fed
        self.steps, self.site_steps = [], []
        self.start, self._starts, self._num_trained = 0, count(), 0
        self.start_server()

    def start_server(self):
        self.fed.start_server([sys.executable, str(LAUNCHERS / "killed_server.py")])

    def start_site(self, site="x"):
        """Start a site that can be killed."""
        self.trial.spawn(site, [sys.executable, str(LAUNCHERS / "killed_site.py"), str(self.trial.folder / site)])

    def add_sites(self, values, policy="", launcher="eager_sites.py", **task):
        """Enrol and start sites of the toy task. They share a process, except for the site x, which can be killed."""
        for site, value in values.items():
            self.trial.add(site, value, start=False, **task)
            with (self.trial.folder / site / "policy.toml").open("a") as file:
                file.write(f"\n{policy}\n")
        self.fed.sign_roster()
        if "x" in values:
            self.start_site()
        self.trial.start_together(*(site for site in values if site != "x"), launcher=launcher)
        self.trial.connected(*values)

    def kill_at(self, step, name="server"):
        """Order a process to kill itself at a step."""
        path = self.trial.folder / "order"
        path.write_text(json.dumps({"step": step, "fault": "SIGKILL"}))
        path.rename(self.trial.folder / f"{name}.order")

    def wait_for_kill(self, name="server"):
        process = self.fed.processes[name]
        try:
            self.trial.until(lambda: process.poll() is not None, f"{name} is killed", seconds=120)
        finally:
            (self.trial.folder / f"{name}.order").unlink(missing_ok=True)  # or it would fail the next case too
        assert process.returncode == -signal.SIGKILL, self.fed.log(name)[-3000:]

    def read_steps(self, name="server"):
        """Return a process's steps in the latest run or query."""
        return (self.trial.folder / f"{name}.steps").read_text().splitlines()

    def submit(self, plan, initial=None):
        """Submit a run and return its ID."""
        self.start, self._num_trained = next(self._starts), len(self.trial.list_trained())
        if initial is None:
            initial = make_model(self.start, self.trial.task.get("size", 4))
        return self._create("SELECT id FROM runs", lambda: self.fed.submit(plan, initial))

    def submit_query(self, query):
        """Submit a query and return its ID."""
        request = operations_pb2.SubmitQueryRequest(query_json=query.model_dump_json())
        return self._create(
            "SELECT id FROM queries", lambda: ask(self.fed.operator, lambda stub: stub.SubmitQuery(request)).id
        )

    def _create(self, select, submit):
        before = set(self.trial.execute(select))
        try:
            return submit()
        except FoedusError:
            created = set(self.trial.execute(select)) - before  # the server may be killed before it replies
            if not created:
                raise
            return created.pop()[0]

    def run(self, plan, initial=None, *, server=None, site=None):
        """Finish a run and return its ID. The server, or the site x, is killed at the given step and restarted."""
        if server:
            self.kill_at(server)
        if site:
            self.kill_at(site, "x")
        run = self.submit(plan, initial)
        if server:
            self.wait_for_kill()
            self.start_server()
        if site:
            self.wait_for_kill("x")
            self.start_site()
        # Polling through the API would cost a TLS handshake each time.
        active = "SELECT 1 FROM runs WHERE id = ? AND state IN ('queued', 'running')"
        self.trial.until(lambda: not self.trial.execute(active, run), "the run ends", seconds=120, poll_seconds=0.1)
        self.trial.finished(run)
        return run

    def trace(self, plan, initial=None):
        """Finish a run without a kill, keep its steps, and return its ID."""
        run = self.run(plan, initial)
        self.steps = self.read_steps()
        if "x" in self.fed.processes:
            self.site_steps = self.read_steps("x")
        return run

    def list_trained(self):
        """Return "SITE train ROUND" for each local training of the latest run, sorted."""
        return sorted(self.trial.list_trained()[self._num_trained :])

    def assert_same_session(self, run):
        """Check that the round took one attempt, and that no party sent two different versions of a message."""
        assert self.trial.list_attempts(run) == [1]
        for path in self.trial.folder.glob("*.log"):
            log = path.read_text(errors="replace")
            assert "differs from the first" not in log
            assert "not the one that was masked before" not in log

    def assert_mean(self, run, values, *, dithered=False):
        """Check that the latest run accepted these sites in its first session, and added exactly their mean.

        With ``dithered``, the sites have added noise of one float32 spacing to their updates.
        """
        expected = np.float32(self.start) + np.float32(np.mean(list(values.values())))
        atol = dithered * 2 * np.spacing(np.float32(self.start + max(map(abs, values.values()))))
        np.testing.assert_allclose(self.trial.model(run), np.full(4, expected), rtol=0, atol=atol)
        assert {site for site, verdict in self.trial.verdicts(run, 1).items() if verdict == "accepted"} == set(values)
        self.assert_same_session(run)
