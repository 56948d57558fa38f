"""Real sites that join without a task, and a researcher who sends them code, all on the command line."""

import json
import subprocess
import sys
from contextlib import contextmanager

from foedus.client_sdk.storage.home import SiteHome
from foedus.simulations.local import LocalFederation
from reviewed_sites import find_study, until


class Proposing:
    """``project`` is the researcher's folder. The sites run elsewhere, so they cannot import from it."""

    def __init__(self, federation, project):
        self.federation, self.project, self.homes = federation, project, {}
        self.operator = "--operator", federation.operator

    def run(self, *words, answer="", fails=False):
        command = [sys.executable, "-m", "foedus", *map(str, words)]
        folder = self.project if words[0] == "run" else self.federation.folder
        done = subprocess.run(command, cwd=folder, input=answer, capture_output=True, text=True, check=False)
        assert bool(done.returncode) == fails, done.stdout + done.stderr
        return done

    def join(self, site, *flags):
        invite = "server", "invite", site, "--approved", "--roster-key", self.federation.roster_key
        self.run("site", "join", self.run(*invite, *self.operator).stdout.strip(), "--home", site, *flags)
        self.homes[site] = SiteHome(self.federation.folder / site)

    def start(self, hosts=()):
        roles = [word for host in hosts for word in ("--role", f"{host}=host")]
        key = "--file", self.federation.roster_key
        self.run("roster", "sign", "--yes", "--submitter", "operator", *key, *roles, *self.operator)
        for site in self.homes:
            self.federation.start_site(site)
        until(lambda: sum(site.connected for site in self.federation.client.sites()) == len(self.homes))

    def submit(self, entry="task.py:make_task"):
        return json.loads(self.run("run", "submit", "plan.toml", "--task", entry, *self.operator, "--json").stdout)[
            "data"
        ]["id"]

    def amend(self, run, entry="task.py:make_task"):
        return self.run("run", "amend", run, "--task", entry, *self.operator)

    def await_code(self, site, run):
        until(lambda: find_study(self.homes[site], run).has_new_code)
        return find_study(self.homes[site], run)

    def approve(self, site, run, *flags, fails=False):
        self.await_code(site, run)
        return self.run("site", "studies", "approve", run, "--home", site, *flags, answer="y\n", fails=fails).stderr


@contextmanager
def proposing(folder):
    (folder / "project").mkdir(exist_ok=True)
    with LocalFederation(folder / "federation") as federation:
        federation.start_server()
        yield Proposing(federation, folder / "project")
