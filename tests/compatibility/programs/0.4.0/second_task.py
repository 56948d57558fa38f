"""A script joins with a budget, approves a second task, and then gives that its own budget."""

import subprocess
import sys
from pathlib import Path

import foedus
from administrator import run_command

FOEDUS = [sys.executable, "-m", "foedus"]
entry = f"{Path('clinic.py').resolve()}:task"
home = Path("south")
with foedus.local_federation(entry, sites={"north": {}}) as federation:
    invite = ["server", "invite", "south", "--approved", "--operator", federation.operator]
    invitation = subprocess.check_output([*FOEDUS, *invite], text=True).strip()
    subprocess.check_call([*FOEDUS, "site", "join", invitation, "--home", home, "--task", entry, "--max-epsilon", "8"])
with (home / "site.toml").open("a") as file:
    file.write(f'\n[tasks.lung]\nentry = "{entry}"\nparameters = {{name = "lung"}}\n')
assert run_command("site", "approve", "lung", "--yes", "--home", home)["tasks"][0]["approved"]
with (home / "policy.toml").open("a") as file:
    file.write("\n[datasets.lung]\nmax_epsilon = 3.0\n")
assert [task["allowed"] for task in run_command("site", "approve", "--dry-run", "--home", home)["tasks"]] == [
    True,
    True,
]
