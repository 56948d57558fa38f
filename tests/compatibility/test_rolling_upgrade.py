"""A release starts the quickstart's study, and its parties are upgraded one at a time while the study trains."""

import runpy
import sys
from collections import Counter

import pytest
import torch
from foedus.client_sdk.policy.ledger.entries import Charge, parse_entry
from release import CURRENT, V0_3, V0_4, V0_5, V0_6
from release_federation import Federation
from safetensors.torch import load_file

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

SITES = [f"site-{index}" for index in range(4)]
# The job and the round in which each party is upgraded. The server is upgraded after its round.
# The first round is for a study of 6 rounds, and the second for one of 31, as since release 0.5.0.
SERVER_FIRST = {
    "server": ("", 1, 1),
    "site-0": ("evaluation", 2, 11),
    "site-1": ("evaluation", 3, 22),
    "site-2": ("training", 5, 25),
    "site-3": ("training", 6, 31),
}
SITES_FIRST = {
    "site-0": ("training", 1, 1),
    "site-1": ("training", 2, 2),
    "site-2": ("evaluation", 3, 11),
    "site-3": ("evaluation", 4, 22),
    "server": ("", 5, 23),
}
# Each process notes its release and its records. It stalls in the job that the site's file "stall" names.
PROBES = """

import hashlib
import json
import pathlib
import time

import foedus

load_unrecorded, compute_at_once, home = load_data, LOSS, None


def load_data(site, split):
    global home
    home = pathlib.Path(FOLDER, f"site-{site}")
    data = load_unrecorded(site, split)
    digest = hashlib.sha256(b"".join(sorted(features.numpy().tobytes() for features, _ in data))).hexdigest()
    with open(home.parent / "splits", "a") as file:
        file.write(f"{site} {split} {digest} {foedus.__version__}\\n")
    return data


def must_stall():
    try:
        use = json.loads((home / "ledger/ledger").read_text().splitlines()[-1].partition(" ")[2])["use"]
        return (home / "stall").read_text() == f"{use['purpose']} {use['round']}"
    except (OSError, LookupError):
        return False


def LOSS(model, batch):
    while home and must_stall():
        (home / "stalled").touch()
        time.sleep(0.1)
    return compute_at_once(model, batch)
"""
# Release 0.3.0 does not imply these settings.
PLAN_OF_0_3 = """tune = "auto"

[evaluation]
metric = "accuracy"
privacy = { bounds = { accuracy = [0, 1] }, target_epsilon = 8.0 }
"""


def write_study(folder, release):
    """Write the release's quickstart. That of 0.3.0 was not private, so that of 0.4.0 is ported to it."""
    template = (V0_4 if release is V0_3 else release).export().path / "foedus/examples/templates/torch"
    task = (template / "task.py").read_text().replace("{{name}}", "study")
    plan = (template / "plan.toml").read_text().replace("{{name}}", "study")
    if release is V0_3:
        task = task.replace(", split_records", "").replace("split_records", "torch.utils.data.random_split")
        plan += PLAN_OF_0_3
    loss = "compute_losses" if "compute_losses" in task else "compute_loss"
    (folder / "task.py").write_text(task + PROBES.replace("LOSS", loss).replace("FOLDER", repr(str(folder))))
    (folder / "plan.toml").write_text(plan)


def start_study(federation, release, steps):
    """Set up a federation, submit the study and approve it, all with the release's code. Return the run's id."""
    folder = federation.folder
    entry = f"{folder}/task.py:make_task"
    write_study(folder, release)
    federation.start_released_server(release.export())
    federation.operator_version = release.export()
    for index, name in enumerate(SITES):
        home = federation.home(index)
        invitation = federation.json("server", "invite", name, "--approved")["invitation"]
        options = ["--task", entry, "--with", f"site={index}", "--profile", "secure", "--approve-studies"]
        if release is V0_3:
            federation.invoke("site", "join", invitation, "--home", home, *options)
            with (home / "policy.toml").open("a") as policy:
                policy.write("\n[datasets.study]\nmax_epsilon = 8.0\n")
        else:
            federation.invoke("site", "join", invitation, "--home", home, *options, "--max-epsilon", 8)
        purpose, number = steps[name]
        (home / "stall").write_text(f"{purpose} {number}")
        federation.start(index, release.export())
    federation.wait_for_sites(len(SITES))
    federation.json("roster", "sign", "--yes", "--submitter", "operator")
    federation.json("task", "init", entry, folder / "initial")
    run = federation.json("run", "submit", folder / "plan.toml", "--model", folder / "initial")["id"]
    watch = ["run", "watch", run, "--operator", str(federation.operator)]
    federation.start_process("watch", [sys.executable, "-m", "foedus", *watch])
    federation.wait(run, lambda _: federation.log("watch"))
    (folder / "splits").write_text("")  # only the sites' processes count
    for name in SITES:
        federation.approve(run, name)
    federation.operator_version = CURRENT
    return run


def upgrade_site(federation, run, site, *, pauses):
    """Stop a site in the job in which it has stalled, or else pause the run and let that job finish."""
    home = federation.folder / site
    shown = federation.wait(run, lambda one: (home / "stalled").exists() or one.state != "running", 280)
    assert shown.state == "running", shown.reason
    if pauses:
        federation.client.pause(run)
        num_finished = federation.log(site).count("training_finished")
        (home / "stall").unlink()
        federation.wait(run, lambda _: federation.log(site).count("training_finished") > num_finished)
    assert federation.terminate(site) == 0
    (home / "stall").unlink(missing_ok=True)
    federation.start_site(site)
    if pauses:
        federation.client.resume(run)


def list_charges(home):
    entries = [parse_entry(line.partition(" ")[2]) for line in (home / "ledger/ledger").read_text().splitlines()]
    return [entry for entry in entries if isinstance(entry, Charge) and entry.use.events]


def measure_accuracy(folder):
    task = runpy.run_path(str(folder / "task.py"))
    model = task["build_model"]()
    model.load_state_dict(load_file(folder / "model"))
    features, labels = task["load_unrecorded"](4, "train")[:]  # no site has these records
    with torch.no_grad():
        return (model(features).argmax(1) == labels).float().mean().item()


@pytest.mark.parametrize("steps", [SERVER_FIRST, SITES_FIRST], ids=["server-first", "sites-first"])
@pytest.mark.parametrize("release", [V0_3, V0_4, V0_5, V0_6], ids=lambda release: release.name)
def test_the_study_finishes_with_every_site(tmp_path, release, steps):
    last_round = 6 if release in (V0_3, V0_4) else 31
    steps = {party: (purpose, of_6 if last_round == 6 else of_31) for party, (purpose, of_6, of_31) in steps.items()}
    with Federation(tmp_path) as federation:
        run = start_study(federation, release, steps)
        for party, (purpose, number) in steps.items():
            if party == "server":
                federation.wait(run, lambda shown, done=number: shown.round >= done, 280)
                assert federation.terminate(party) == 0
                federation.start_server()
            else:  # release 0.3.0 does not record that a training was interrupted, so another would be charged
                upgrade_site(federation, run, party, pauses=release is V0_3 and purpose == "training")
        assert federation.finish(run).reason == ""  # nobody has missed a round, or approved the run again
        assert federation.processes["watch"].wait() == 0, federation.log("watch")
        result = federation.client.show(run)
        federation.fetch(run, "last", tmp_path / "model")

    assert result.verdict.sites == tuple(SITES)
    assert "accuracy" in result.verdict.metrics
    assert measure_accuracy(tmp_path) > 0.8  # the largest class has two thirds of the records

    for name in SITES:
        charges = list_charges(tmp_path / name)
        counts = Counter((charge.use.purpose, charge.use.round) for charge in charges)
        assert set(counts.values()) == {1}, (name, counts)
        assert [number for purpose, number in counts if purpose == "training"] == [*range(1, last_round + 1)], name
        assert ("evaluation", last_round) in counts, name
        assert 7.5 < max(charge.epsilon for charge in charges) <= 8

    loads = [tuple(line.split()) for line in (tmp_path / "splits").read_text().splitlines()]
    before = {load[:3] for load in loads if load[3] == release.name}
    after = {load[:3] for load in loads if load[3] != release.name}
    assert len(after) == 2 * len(SITES)
    assert before == after
