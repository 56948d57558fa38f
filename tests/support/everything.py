"""Run every check that a release needs, and print what is left. ``make test-all`` runs this file.

Each outcome is recorded at once, so the same command continues after an interrupt or a failure.
"""

import argparse
import hashlib
import os
import subprocess
import sys
from pathlib import Path

from changes import GitError
from mutations import MUTATIONS, ROOT
from mutations import PROGRESS as CAUGHT
from progress import UNCHANGED, Progress
from results import list_unfinished
from shards import read_costs

# Make targets, in the order in which they run.
STEPS = ("check", "test-tiers", "test-mutations", "flower", "smoke-py314", "test-floors", "test-newest", "test-py314")
RESUMED = ("test-tiers", "test-floors", "test-newest", "test-py314")  # from the first unfinished module


class Checks:
    """The progress of all steps for one sample of the sweeps and one set of arguments."""

    def __init__(self, root, since, seed, arguments):
        self.root, self.since, self.seed, self.arguments = root, since, seed, arguments
        self.folder = Path("build/progress", hashlib.sha256(repr((seed, arguments)).encode()).hexdigest()[:8])
        self.steps = Progress(root, self.folder / "steps.jsonl")

    def list_left(self):
        done = self.steps.list_done(self.since)
        return [step for step in STEPS if step not in done]

    def run(self, step):
        arguments = f"--progress={self.folder / step}.jsonl" if step in RESUMED else ""
        if step == "test-tiers":
            arguments += f" {self.arguments}"
        since = self.since if step in (*RESUMED, "test-mutations") else ""
        command = [os.environ.get("MAKE", "make"), step, f"ARGS={arguments}", f"RESUME={since}", f"SEED={self.seed}"]
        done = subprocess.run([*command, "MUTATIONS="], cwd=self.root, check=False)
        self.steps.add(step, "failed" if done.returncode else "passed")

    def describe(self, step):
        if step == "test-mutations":
            left = MUTATIONS.keys() - Progress(self.root, CAUGHT).list_done(self.since)
            return f"{step}: {len(left)} of {len(MUTATIONS)} faults"
        modules = list_unfinished(Progress(self.root, self.folder / f"{step}.jsonl"), self.since)
        if not modules:
            return step
        text = f"{step}: {len(modules)} modules"
        if step == "test-tiers":
            costs = [read_costs(self.root, column) for column in ("middle", "sampled")]
            text += f", about {sum(one.get(module, 0) for one in costs for module in modules) / 60:.0f} CPU minutes"
        return f"{text} ({' '.join(modules[:5])}{' ...' if modules[5:] else ''})"

    def print_left(self):
        left = self.list_left()
        print("== left:" if left else "== everything has passed", *map(self.describe, left), sep="\n   ", flush=True)


def run_all(checks):
    """Run the steps that are left, also those after a failure. Return the exit status."""
    try:
        for step in checks.list_left():
            checks.print_left()
            print(f"== make {step}", flush=True)
            checks.run(step)
    except KeyboardInterrupt:
        print("\n== interrupted")
    checks.print_left()
    if not checks.list_left():
        return 0
    print("Run the same command to continue. After a change, add RESUME=COMMIT to keep what has passed since COMMIT.")
    return 1


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", required=True, help="chooses the cases of the sweeps")
    parser.add_argument("--resume", metavar="COMMIT", help="keep what has passed at this commit or later")
    parser.add_argument("arguments", nargs="?", default="", help="for pytest, in test-tiers")
    options = parser.parse_args()
    checks = Checks(ROOT, options.resume or UNCHANGED, options.seed, options.arguments)
    if checks.steps.checkout is None:
        return "make test-all needs a clone with its history, because it runs the previous release"
    try:
        return run_all(checks)
    except GitError as error:
        return f"cannot resume from {options.resume!r}: {error}. Name a commit, such as HEAD."


if __name__ == "__main__":
    sys.exit(main())
