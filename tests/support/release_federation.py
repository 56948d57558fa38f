"""Drive a federation whose processes may run different versions of foedus.

This module also runs under the release, so it uses only the released command line and Python API.
"""

import json
import shutil
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from click.testing import CliRunner
from foedus.cli import root
from foedus.modelfile import ModelFile
from foedus.simulations.local import LocalFederation
from release import CURRENT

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


def invoke(*arguments, env=None):
    """Run a command in this process and return its standard output."""
    result = CliRunner().invoke(root, list(map(str, arguments)), env=env, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout


def reference_model(indices, *, rounds, seed, weighted=True):
    """Compute FedAvg on the task in closed form."""
    index_N = np.array(indices)
    target_ND = np.stack([index_N / 10, index_N**2 / 100, np.full(len(index_N), -0.5)], axis=1)
    target_D = np.average(target_ND, axis=0, weights=index_N + 1 if weighted else None)
    return target_D + (seed / 10 - target_D) / 2**rounds


@dataclass
class Federation(LocalFederation):
    """A local federation of sites named ``site-0``, ``site-1`` and so on."""

    def invoke(self, *arguments):
        env = {"FOEDUS_OPERATOR": str(self.operator), "FOEDUS_ROSTER_KEY": str(self.roster_key)}
        return invoke(*arguments, env=env)

    def json(self, *arguments):
        return json.loads(self.invoke(*arguments, "--json").splitlines()[-1])["data"]

    def home(self, index):
        return self.folder / f"site-{index}"

    def enrol(self, index, version=CURRENT):
        home = self.home(index)
        home.mkdir(mode=0o700)
        shutil.copy(TASK, home / "toy.py")
        invitation = self.json("server", "invite", home.name, "--approved")["invitation"]
        entry = f"{home.resolve()}/toy.py:task_for"
        join = ("site", "join", invitation, "--home", home, "--task", entry, "--with", f"index={index}")
        if version is CURRENT:
            invoke(*join)
        else:
            version.python("-m", "foedus", *join, cwd=home)
        config = home / "site.toml"
        config.write_text(config.read_text().replace(entry, "toy.py:task_for"))  # the home can now be moved
        with (home / "policy.toml").open("a") as policy:
            policy.write('\n[peers]\n"*" = "any"\n')
        self.open_records(home.name, "toy.py:records_for", {"index": index}, policy={"columns": ["age"]})

    def start(self, index, version=CURRENT):
        self.environment = version.environment
        self.start_site(self.home(index).name)
        self.environment = {}

    def submit_plan(self, settings="", *, sites, rounds, seed):
        """Submit a run that needs every site. Masked runs need distinct seeds: a site trains once per model."""
        self.json("task", "init", f"{TASK}:task_for", self.folder / "initial", "--with", "index=0", "--seed", seed)
        plan = self.folder / "plan.toml"
        plan.write_text(
            f'name = "toy"\ntask = "toy"\nmodel = "initial"\nrounds = {rounds}\ntraining = {{ steps = 1 }}\n'
            f"cohort = {{ minimum = {sites}, quorum = {sites} }}\n{settings}\n"
        )
        return self.json("run", "submit", plan)["id"]

    def finish(self, run):
        """Wait for a run to finish and return its status."""
        shown = self.wait(run)
        assert shown.state == "finished", f"{shown}\n{self.log('server')[-3000:]}"
        return shown

    def last_model(self, run):
        path = self.folder / f"{run}.safetensors"
        self.json("run", "fetch", run, "last", path)
        return ModelFile.open(path).read().trainable_D

    def run_query(self):
        (self.folder / "query.toml").write_text(QUERY)
        return self.json("analytics", "run", self.folder / "query.toml")
