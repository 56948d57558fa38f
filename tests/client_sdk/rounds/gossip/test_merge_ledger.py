"""A site's merge ledger: accepted and rejected entries, and crash recovery."""

from __future__ import annotations

from dataclasses import replace

import pytest
from foedus.errors import ProtocolError, StaleRound
from foedus.privacy.merges.entries import (
    AdoptAction,
    MergeAction,
    MergeInput,
    SendAction,
    read_entry,
    read_receipt,
    to_canonical_json,
)
from merge_ledgers import SITES, digest, gossip, key_of, ledger_of, through_leader

MUNICH = key_of("munich").public_key().public_bytes_raw()


@pytest.fixture
def ledgers(tmp_path):
    return {site: ledger_of(tmp_path, site) for site in SITES}


def entries(ledger):
    with ledger.file.lock():
        return tuple(ledger.file.entries)


def test_entries_and_receipts_read_back_as_they_were_written(ledgers):
    gossip(ledgers, 1)
    merge = through_leader(ledgers, "munich", 2)
    kinds = [type(entry.deed) for entry in entries(ledgers["berlin"])]
    assert kinds == [SendAction, MergeAction, SendAction, AdoptAction]
    for entry in (*entries(ledgers["berlin"]), merge):
        assert read_entry(to_canonical_json(entry)) == entry
    receipt = merge.receipt("cologne")
    assert read_receipt(to_canonical_json(receipt)) == receipt
    assert receipt.genuine
    assert digest("berlin", 2) not in to_canonical_json(receipt).decode()  # it tells nothing of the others' models


def test_what_is_said_again_after_a_crash_is_entered_once(ledgers, tmp_path):
    for step in (lambda sites: gossip(sites, 1), lambda sites: through_leader(sites, "munich", 2)):
        for _ in range(2):
            step({site: ledger_of(tmp_path, site) for site in SITES})
    path = ledgers["berlin"].file.path
    with path.open("ab") as file:
        file.write(path.read_bytes()[:100])  # killed in writing
    assert len(entries(ledgers["berlin"])) == 4
    ledgers["berlin"].record_sent(3, {"cologne": digest("new")})
    assert len(entries(ledger_of(tmp_path, "berlin"))) == 5


def test_merge_without_local_model_is_not_adopted(ledgers):
    merge = through_leader(ledgers, "munich", 1, adopting=())
    berlin, receipt, output = ledgers["berlin"], merge.receipt("berlin"), merge.deed.output
    foreign = replace(receipt.input, sha256=digest("foreign"))
    for refused in (
        merge.receipt("cologne"),
        replace(receipt, input=foreign),
        replace(receipt, merged=replace(receipt.merged, output=digest("other"))),
    ):
        with pytest.raises(ProtocolError):
            berlin.adopt(refused, "munich", MUNICH, refused.merged.output)
    with pytest.raises(ProtocolError, match="but sent"):
        berlin.adopt(receipt, "munich", MUNICH, digest("something else"))
    for leader, key in (("cologne", MUNICH), ("munich", key_of("cologne").public_key().public_bytes_raw())):
        with pytest.raises(ProtocolError, match="is not signed by the merging site"):
            berlin.adopt(receipt, leader, key, output)
    # The leader may merge, and sign, another model in this site's name; but not have it adopted.
    inputs = [MergeInput(site=site, sha256=digest("foreign"), weight=1.0) for site in SITES]
    swapped = ledgers["munich"].record_merge(1, "leader", "mean", inputs, output, {})
    with pytest.raises(ProtocolError, match="does not include this site's model"):
        berlin.adopt(swapped.receipt("berlin"), "munich", MUNICH, output)
    berlin.adopt(receipt, "munich", MUNICH, output)


def test_a_leader_that_was_replaced_is_refused(ledgers):
    late = through_leader(ledgers, "munich", 1, adopting=())
    remaining = {site: ledgers[site] for site in ("berlin", "cologne")}
    through_leader(remaining, "cologne", 1, attempt=2)
    with pytest.raises(StaleRound, match=r"attempt 1 at round 1 .* already at attempt 2 at round 1"):
        ledgers["berlin"].adopt(late.receipt("berlin"), "munich", MUNICH, late.deed.output)
    with pytest.raises(StaleRound):
        ledgers["berlin"].record_sent(1, {"munich": digest("new")})


def test_what_is_no_seal_of_the_sender_is_not_kept(ledgers):
    gossip(ledgers, 1)
    heads = {"cologne": ledgers["cologne"].head(), "munich": ledgers["cologne"].head(), "trier": b"x" * 9999}
    entry = ledgers["berlin"].record_merge(2, "gossip", "average", [], digest("b"), heads)
    assert [head.site for head in entry.heads] == ["cologne"]
