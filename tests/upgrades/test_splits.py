"""No record's ε falls when the secret splits of release 0.4.0 become public ones."""

import json
import shutil

import pytest
from foedus.privacy.accounting.accountant import compute_privacy_loss
from foedus.privacy.events import event_from_dict
from release_federation import MASKS
from release_state import each_recording, list_uses, read_reported
from scraping import wait_for

pytestmark = [each_recording("splits"), pytest.mark.slow]

USES = {"trained": "training", "evaluated": "evaluation"}
# The step samples every row, so the task's log shows the whole training set.
PLAN = f"""
rounds = 1
{MASKS}
training = {{ steps = 1, batch_size = 2000 }}
privacy = {{ unit = "example", target_epsilon = 3.0 }}
"""


def take_rows(home, use):
    """Return the rows that the task has logged since the last call."""
    log = home / f"{use}-rows"
    rows = set(map(int, log.read_text().split()))
    log.unlink()
    return rows


def list_releases(entries, rows):
    """Return the events of each purpose, with the rows that they read."""
    return [
        ([event_from_dict(event) for one in list_uses(entries, purpose) for event in one["events"]], set(rows[use]))
        for use, purpose in USES.items()
    ]


def compute_epsilons(releases):
    """Return each row's ε, by composing exactly the releases that have read it."""
    rows = set().union(*(read for _, read in releases))
    histories = {row: tuple(event for events, read in releases if row in read for event in events) for row in rows}
    epsilons = {history: compute_privacy_loss(history, 1e-5).epsilon for history in set(histories.values())}
    return {row: epsilons[history] for row, history in histories.items()}


def read_rows(federation):
    return json.loads((federation.folder / "rows.json").read_text())


def test_balance_of_the_release_covers_every_record(federation, recording):
    """The bound is exact, except at the three sites that had lost their ledgers, and with them their splits."""
    balances = recording.release.read_snapshot("balances")
    for index, (site, rows) in enumerate(zip(read_reported(federation)["sites"], read_rows(federation), strict=True)):
        epsilons = compute_epsilons(list_releases(site["ledger export"], rows))
        balance = json.loads(balances[f"splits/agreement/site-{index}"])["toy"]
        for use, key in (("trained", "training_epsilon"), ("evaluated", "held_out_epsilon")):
            (epsilon,) = {epsilons[row] for row in rows[use]}
            assert epsilon < balance[key] if index < 3 else epsilon == pytest.approx(balance[key])


@pytest.mark.timeout(800)
@pytest.mark.parametrize("lost", ["nothing", "ledger/members", "ledger"])
def test_ledger_covers_every_record_after_a_new_study(federation, lost):
    reported, old_rows = read_reported(federation), read_rows(federation)
    federation.start_server()
    for index in federation.sites:
        federation.state_person(index)
        for log in federation.home(index).glob("*-rows"):  # the approval has tried the loss
            log.unlink()
        if lost != "nothing":
            shutil.rmtree(federation.home(index) / lost)
        federation.start(index)
    for index in federation.sites:
        wait_for((federation.home(index) / "ledger/ledger").exists, 300)
    run = federation.submit_study(PLAN, federation.home(0) / "toy.py", seed=3)
    federation.approve_everywhere()
    federation.finish(run)

    has_moved = []
    for index, site, old in zip(federation.sites, reported["sites"], old_rows, strict=True):
        home, current = federation.home(index), federation.describe_site(index)
        new = {use: take_rows(home, use) for use in USES}
        charges = [entry for entry in current["ledger export"] if entry.get("use", {}).get("run") == run]
        earlier = list_releases(site["ledger export"], old)
        before, after = compute_epsilons(earlier), compute_epsilons(earlier + list_releases(charges, new))
        (balance,) = (row for row in current["ledger show"] if row["dataset"] == "site")
        assert balance["price"]["epsilon"] >= site["ledger show"][0]["price"]["epsilon"]
        assert balance["price"]["epsilon"] >= max(after.values()) - 1e-6
        assert max(after.values()) > max(before.values())
        for use, key in (("trained", "training_epsilon"), ("evaluated", "held_out_epsilon")):
            assert balance["guarantee"][key] >= max(after[row] for row in {*old[use], *new[use]}) - 1e-6
        has_moved.append(bool(new["evaluated"] & set(old["trained"])))
        if has_moved[-1]:
            assert not balance["guarantee"]["disjoint"]
            assert federation.log(home.name).count('"splits_changed"') == 1
    assert has_moved[:3] == [True] * 3, "these sites split their records with PyTorch's generator"
