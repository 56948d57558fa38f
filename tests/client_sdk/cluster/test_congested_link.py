"""Real ranks adapt to a link that the kernel slows down, and their updates are compared with one process's."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

SITE = Path(__file__).resolve().parents[2] / "support" / "cluster" / "cluster_congested_site.py"
UNSHARE = ["unshare", "--map-root-user", "--net"]
FLOAT32, BFLOAT16 = 1e-4, 1e-2  # bounds on the relative error of an update


@pytest.fixture(autouse=True)
def _shaped_link():
    shape = ["tc", "qdisc", "add", "dev", "lo", "root", "tbf", "rate", "8mbit", "burst", "16k", "limit", "16m"]
    if not shutil.which("unshare") or subprocess.run([*UNSHARE, *shape], capture_output=True).returncode:
        pytest.skip("needs user namespaces, and iproute2's tc with the tbf queueing discipline")


def run_site(home, kind):
    """Return the site's rounds, and the logged events about the interconnect."""
    environment = os.environ | {"GLOO_SOCKET_IFNAME": "lo"}
    with (home / "log").open("w") as log:
        command = [*UNSHARE, sys.executable, SITE, home, kind]
        ran = subprocess.run(command, stdout=subprocess.PIPE, stderr=log, text=True, env=environment)
    text = (home / "log").read_text()
    assert ran.returncode == 0, text
    events = re.findall(r"^.*interconnect_.*$", text, re.MULTILINE)
    return list(map(json.loads, ran.stdout.splitlines())), list(map(json.loads, events))


@pytest.mark.parametrize("kind", ["dp", "shard"])
def test_ranks_adapt_to_congestion_and_return_to_full_precision(tmp_path, kind):
    rounds, events = run_site(tmp_path, kind)
    assert [event["event"] for event in events] == ["interconnect_congested", "interconnect_recovered"]
    measures = [events[0][name] for name in ("once_per_step", "keep_weights", "compress")]
    assert measures == [kind == "shard", kind == "shard", True]
    assert all(each["counts"] == [[2, 64], [2, 64]] for each in rounds)
    assert max(each["error"] for each in rounds) < BFLOAT16
    congested = [each["error"] for each in rounds if each["phase"] == "congested"]
    assert max(congested[:-1]) < FLOAT32  # the last of these rounds switches compression on
    last = {each["phase"]: each["error"] for each in rounds}
    assert last["recovered"] < FLOAT32 < last["compressed"]


def test_dpsgd_ignores_congestion(tmp_path):
    rounds, events = run_site(tmp_path, "private")
    assert len(rounds) >= 5
    assert not events
