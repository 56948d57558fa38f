"""Run a whole study in a local federation: the main analysis, a subgroup, and a fifth site that joins late."""

import json
import subprocess
import sys
import tomllib
from pathlib import Path

import foedus
from foedus.errors import PolicyRefused

HERE = Path(__file__).parent
MAIN, SUBGROUP = HERE / "analysis.toml", HERE / "subgroup.toml"
COLUMNS = list(tomllib.loads(MAIN.read_text())["dictionary"])
# By default, a sum without noise needs five sites. These sites wait for an approval only if the set of sites changes.
POLICY = {"approve_studies": False, "secure": {"min_sites": 4, "min_survivors": 4}}


def run_at_site(home, *arguments):
    """Run a `foedus site` command, as the site's administrator would."""
    command = [sys.executable, "-m", "foedus", "site", *arguments, "--home", home, "--json"]
    return json.loads(subprocess.check_output(command))["data"]


def add_late_site(federation):
    home = federation.add_host("central").path
    options = "--columns", ",".join(COLUMNS), "--person", "patient", "--allow-exact"
    run_at_site(home, "data", "add", HERE / "data" / "central.csv", *options)
    federation.start_site("central")
    federation.sign_roster()


def approve_waiting_studies(home):
    for study in run_at_site(home, "studies"):
        if study["state"] == "waiting":
            print(f"{home.name} reviews and approves: {study['waiting_reason']}")
            run_at_site(home, "studies", "approve", study["id"], "--digest", study["sha256"])


def analyse(federation, query, name):
    results = federation.client.analyse(query)
    print("wrote", foedus.write_report(results, HERE / "report" / name))


if __name__ == "__main__":
    tables = HERE / "tables.toml"
    with foedus.local_federation(tables=tables, columns=COLUMNS, allow_exact=True, policy=POLICY) as federation:
        analyse(federation, MAIN, "main")
        analyse(federation, SUBGROUP, "subgroup")
        add_late_site(federation)
        try:
            federation.client.analyse(MAIN)
        except PolicyRefused as refusal:
            print(refusal)
        for site in federation.client.sites():
            approve_waiting_studies(federation.folder / site.name)
        analyse(federation, MAIN, "five-sites")
