"""Run the named programs, each in a fork of this process and in an empty folder. Print their errors as JSON."""

import json
import subprocess
import sys
import tempfile

import fork_server


def run(program):
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, program]
        done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=300, check=False)
    return f"exit status {done.returncode}\n{done.stderr}" if done.returncode else ""


if __name__ == "__main__":
    if sys.platform == "linux":
        fork_server.install(["foedus", "torch", "foedus.simulations.simulation"])
    print(json.dumps({program: run(program) for program in sys.argv[1:]}))
