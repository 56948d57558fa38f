"""The commands that a site's script runs."""

import json
import subprocess
import sys
import time


def run_command(*words):
    output = subprocess.check_output(
        [sys.executable, "-m", "foedus", *map(str, words), "--json"], stdin=subprocess.DEVNULL
    )
    return json.loads(output)["data"]


def approve_study(home, *options):
    while not (studies := run_command("site", "studies", "--home", home)):
        time.sleep(0.2)
    run_command(
        "site", "studies", "approve", studies[0]["id"], "--digest", studies[0]["sha256"], "--home", home, *options
    )
