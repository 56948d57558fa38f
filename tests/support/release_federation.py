"""Drive a federation of processes through the command line.

The recorders in ``tests/upgrades`` also import this module under the release that they record.
"""

import csv
import json
import shutil
import time
from pathlib import Path

import numpy as np
import tomlkit
from click.testing import CliRunner
from foedus.cli import root
from foedus.client_sdk.storage.home import SiteHome
from foedus.models.modelfile import ModelFile
from foedus.simulations.local import LocalFederation
from opt_outs import OPEN_FLAGS, OPEN_POLICY, PLAIN_TOML, merge_policy, set_policy

TASK = Path(__file__).with_name("release_task.py")
QUERY = """
name = "ages"
questions = [
    { kind = "mean", column = "age", low = 0, high = 100 },
    { kind = "histogram", column = "age", edges = [0, 15, 100] },
]
"""
MASKS = 'protection = "masks"'
GOSSIP = 'coordinator = "gossip"\ngossip = { topology = "ring" }'
COMMITTEE = 'protection = "committee"\naggregator = { name = "trimmed-mean", f = 1 }'
SCAFFOLD = {
    "settings": 'algorithm = { name = "scaffold" }',
    "training": "steps = 4, learning_rate = 0.05, momentum = 0",
}
INTERRUPTED = {"committee": {"settings": COMMITTEE, "seed": 9}, "scaffold": SCAFFOLD | {"seed": 1}}  # recorded runs
TABULAR = """
name = "costs"
tabular = { target = "cost", features = ["days", "ward"], model = "linear" }
"""


def invoke(*arguments, env=None):
    """Run a command in this process and return its standard output."""
    result = CliRunner().invoke(root, list(map(str, arguments)), env=env, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout


def format_plan(settings, num_sites):
    """Return a plan that starts from the file ``initial``, and opts out of whatever ``settings`` do not set."""
    cohort = {"minimum": num_sites, "quorum": num_sites}
    keys = {"name": "toy", "task": "toy", "model": "initial", "cohort": cohort, "aggregator": {"name": "mean"}}
    return tomlkit.dumps(merge_policy(PLAIN_TOML, keys, settings))


def list_targets(index_N):
    return np.stack([index_N / 10, index_N**2 / 100, np.full(len(index_N), -0.5)], axis=1)


def reference_model(indices, *, rounds, seed, weighted=True):
    """Compute FedAvg on the task in closed form."""
    index_N = np.array(indices)
    target_D = np.average(list_targets(index_N), axis=0, weights=index_N + 1 if weighted else None)
    return target_D + (seed / 10 - target_D) / 2**rounds


def reference_committee(*, rounds, seed):
    """Compute ``COMMITTEE`` on five sites. Their targets ascend, so the rule drops the first and the last."""
    return reference_model([1, 2, 3], rounds=rounds, seed=seed, weighted=False)


def reference_scaffold(*, rounds, seed, steps=4, rate=0.05):
    """Compute ``SCAFFOLD`` on five sites by option II of the paper, with sites weighted by their examples."""
    index_N = np.arange(5)
    w_D, control_ND = np.full(3, seed / 10), np.zeros((5, 3))
    for _ in range(rounds):
        control_D, local_ND = np.average(control_ND, axis=0, weights=index_N + 1), np.tile(w_D, (5, 1))
        for _ in range(steps):
            local_ND -= rate * ((index_N[:, None] + 1) * (local_ND - list_targets(index_N)) - control_ND + control_D)
        control_ND += (w_D - local_ND) / (steps * rate) - control_D
        w_D = np.average(local_ND, axis=0, weights=index_N + 1)
    return w_D


class Federation(LocalFederation):
    """A local federation of sites named ``site-0``, ``site-1`` and so on."""

    def invoke(self, *arguments):
        env = {"FOEDUS_OPERATOR": str(self.operator), "FOEDUS_ROSTER_KEY": str(self.roster_key)}
        return invoke(*arguments, env=env)

    def json(self, *arguments):
        return json.loads(self.invoke(*arguments, "--json").splitlines()[-1])["data"]

    def home(self, index):
        return self.folder / f"site-{index}"

    def join(self, index, *flags):
        invitation = self.json("server", "invite", self.home(index).name, "--approved")["invitation"]
        invoke("site", "join", invitation, "--home", self.home(index), *flags)

    def enrol(self, index, task=TASK, policy=""):
        """Enrol a site that opts out of whatever ``policy`` does not set."""
        home = self.home(index)
        home.mkdir(mode=0o700)
        shutil.copy(task, home / "toy.py")
        entry = f"{home.resolve()}/toy.py:task_for"
        self.join(index, "--task", entry, "--with", f"index={index}", *OPEN_FLAGS)
        config = home / "site.toml"
        config.write_text(config.read_text().replace(entry, "toy.py:task_for"))  # the home can now be moved
        set_policy(SiteHome(home), OPEN_POLICY, {"peers": {"*": "any"}}, policy)
        if task == TASK:
            columns = ["age", "days", "ward", "cost"]  # also those of ``add_table``
            self.open_records(home.name, "toy.py:records_for", {"index": index}, policy={"columns": columns})

    def state_person(self, index):
        """Take the upgrade step for a stored task in which each example is a different person."""
        task = self.home(index) / "toy.py"
        task.write_text(task.read_text().replace("TorchTask(", "TorchTask(person=False, "))
        self.json("site", "approve", "toy", "--yes", "--home", self.home(index))

    def add_table(self, index, *flags):
        """Register a table in which ``cost`` is 100 + 2 ``days``, plus 30 in the ward "surgery"."""
        home = self.home(index)
        rows = [(20 + (7 * row + index) % 60, ("medicine", "surgery")[row % 3 == 0]) for row in range(400)]
        lines = (f"{days},{ward},{100 + 2 * days + 30 * (ward == 'surgery')}\n" for days, ward in rows)
        (home / "costs.csv").write_text("days,ward,cost\n" + "".join(lines))
        options = (*flags, "--columns", "days,ward,cost", "--home", home.resolve())
        self.json("site", "data", "add", (home / "costs.csv").resolve(), *options)
        for path in home.glob("*.toml"):  # the home can now be moved
            path.write_text(path.read_text().replace(f"{home.resolve()}/", ""))

    def submit_tabular(self, rounds=3, epsilon=3.0):
        (plan := self.folder / "tabular.toml").write_text(
            f'rounds = {rounds}\naggregator.name = "mean"\nprivacy.target_epsilon = {epsilon}{TABULAR}'
        )
        return self.json("run", "submit", plan)["id"]

    def predict(self, run):
        """Fetch a tabular run's model at the first site, and return its predictions for the first ten rows."""
        home, model, out = self.home(0), self.folder / "tabular.safetensors", self.folder / "predictions.csv"
        for path in (model, out):
            path.unlink(missing_ok=True)
        self.json("site", "model", run, "--out", model, "--home", home)
        self.json("site", "predict", home / "costs.csv", "--model", model, "--out", out, "--home", home)
        with out.open(encoding="utf-8-sig") as file:
            return [float(row["predicted_cost"]) for row in csv.DictReader(file)][:10]

    def start(self, index):
        self.start_site(self.home(index).name)

    def approve(self, run, site):
        """Approve a run once a site has received it."""
        home = self.folder / site
        record = home / "studies" / "record"
        while not record.exists() or run not in record.read_text():
            time.sleep(0.1)
        digest = self.json("site", "studies", "show", run, "--home", home)["sha256"]
        self.invoke("site", "studies", "approve", run, "--digest", digest, "--home", home)

    def wait_for_sites(self, count):
        while sum(site.connected for site in self.client.sites()) != count:
            time.sleep(0.1)

    def submit_plan(self, settings="", *, sites, rounds, seed, training="steps = 1"):
        """Submit a run that needs every site.

        Masked runs need distinct seeds: a site trains once per model.
        """
        (self.folder / "initial").unlink(missing_ok=True)  # earlier releases have no --force
        self.json("task", "init", f"{TASK}:task_for", self.folder / "initial", "--with", "index=0", "--seed", seed)
        plan = self.folder / "plan.toml"
        plan.write_text(format_plan(f"rounds = {rounds}\ntraining = {{ {training} }}\n{settings}", sites))
        return self.json("run", "submit", plan)["id"]

    def finish(self, run):
        """Wait for a run to finish and return its status."""
        shown = self.wait(run, seconds=280)
        assert shown.state == "finished", f"{shown}\n{self.log('server')[-3000:]}"
        return shown

    def last_model(self, run, *options):
        path = self.folder / f"{run}.safetensors"
        path.unlink(missing_ok=True)
        self.json("run", "fetch", run, "last", path, *options)
        return ModelFile.open(path).read().trainable_D

    def run_query(self):
        (self.folder / "query.toml").write_text(QUERY)
        return self.json("analytics", "run", self.folder / "query.toml")
