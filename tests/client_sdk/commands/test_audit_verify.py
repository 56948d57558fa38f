"""``foedus audit verify``: offline detection of tampering and equivocation in the merge ledgers of a gossip run."""

from __future__ import annotations

import json
import shutil
from dataclasses import replace

import pytest
from click.testing import CliRunner
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from foedus.cli import root
from foedus.client_sdk.storage.hash_chain import GENESIS_HASH, hash_line
from foedus.errors import ConfigError
from foedus.privacy.merges.entries import MergeInput, read_entry, to_canonical_json
from foedus.privacy.secagg.crypto.signing import site_id
from merge_ledgers import SITES, digest, federation, gossip, key_of, ledger_of, through_leader


def verified(folder, *options, sites=SITES):
    files = [str(folder / site / "run") for site in sites]
    result = CliRunner().invoke(root, ["audit", "verify", *files, "--json", *options], catch_exceptions=False)
    data = json.loads(result.output)["data"]
    assert result.exit_code == (1 if data["findings"] else 0)
    return data


def faults(folder, *options, sites=SITES):
    return [(found["fault"], found["site"]) for found in verified(folder, *options, sites=sites)["findings"]]


def chained_anew(path, lines):
    """Whoever forges a ledger makes its hashes right."""
    last, written = GENESIS_HASH, b""
    for line in lines:
        text = line.partition(b" ")[2]
        last = hash_line(last, text)
        written += b"%s %s\n" % (last.hex().encode(), text)
    path.write_bytes(written)


def test_honest_ledgers_agree_and_vouch_for_each_other(tmp_path):
    federation(tmp_path)
    data = verified(tmp_path)
    assert data["findings"] == []
    assert [(row["site"], row["entries"], row["vouched"]) for row in data["ledgers"]] == [
        ("berlin", 6, 4),
        ("cologne", 6, 4),
        ("munich", 5, 5),
    ]
    said = CliRunner().invoke(root, ["audit", "verify", str(tmp_path / "berlin" / "run")]).output
    assert (
        "6 entries of berlin in run run; other parties' records confirm the first 0\nno inconsistencies found" in said
    )


def test_a_tail_that_was_cut_off_in_writing_is_no_fault(tmp_path):
    federation(tmp_path)
    with (tmp_path / "berlin" / "run").open("ab") as file:
        file.write(b'0123 {"deed"')
    assert verified(tmp_path)["findings"] == []


def test_a_changed_line_is_found_and_so_is_one_with_the_right_hash_but_no_signature(tmp_path):
    federation(tmp_path)
    path = tmp_path / "berlin" / "run"
    lines = path.read_bytes().splitlines()
    changed = [*lines[:2], lines[2].replace(b'"round":2', b'"round":7'), *lines[3:]]
    path.write_bytes(b"\n".join(changed) + b"\n")
    assert faults(tmp_path) == [("changed", "berlin")]
    chained_anew(path, changed)
    assert faults(tmp_path) == [("forged", "berlin")]
    chained_anew(path, [*lines[:2], *lines[3:]])
    assert faults(tmp_path) == [("forged", "berlin")]


def test_lines_in_another_order_are_found(tmp_path):
    federation(tmp_path)
    path = tmp_path / "berlin" / "run"
    lines = path.read_bytes().splitlines()
    lines[1], lines[2] = lines[2], lines[1]
    path.write_bytes(b"\n".join(lines) + b"\n")
    assert faults(tmp_path) == [("changed", "berlin")]
    chained_anew(path, lines)
    assert faults(tmp_path) == [("forged", "berlin")]


def test_a_site_that_cuts_off_its_end_or_writes_another_is_found_by_what_others_hold(tmp_path):
    federation(tmp_path)
    path = tmp_path / "berlin" / "run"
    path.write_bytes(b"".join(path.read_bytes().splitlines(keepends=True)[:3]))
    assert ("cut-off", "berlin") in faults(tmp_path)
    assert faults(tmp_path, sites=["berlin"]) == []  # alone it is believed
    anew = ledger_of(tmp_path, "berlin")
    for round in (5, 6):
        anew.record_sent(round, {"munich": digest("never sent")})
    assert ("rewritten", "berlin") in faults(tmp_path)


@pytest.mark.parametrize("invented", [True, False])
def test_nobody_is_accused_with_a_seal_that_is_invented_or_of_another_run(tmp_path, invented):
    federation(tmp_path)
    other = ledger_of(tmp_path, "berlin", run="other", key=Ed25519PrivateKey.generate() if invented else None)
    for round in range(1, 9):
        other.record_sent(round, {"munich": digest(round)})
    with other.file.lock():
        seal = other.file.entries[-1].seal
    if invented:
        seal = replace(seal, run="run", key=key_of("berlin").public_key().public_bytes_raw().hex())
    path = tmp_path / "munich" / "run"
    lines = path.read_bytes().splitlines()
    last = read_entry(lines[-1].partition(b" ")[2])
    chained_anew(path, [*lines[:-1], b"- " + to_canonical_json(replace(last, heads=(seal,)))])
    assert faults(tmp_path) == [("forged", "munich")]


def test_two_stories_for_two_neighbours_are_found_without_the_ledger_itself(tmp_path):
    sites = {site: ledger_of(tmp_path, site) for site in ("cologne", "munich")}
    for place, (site, ledger) in enumerate(sites.items()):
        liar = ledger_of(tmp_path / str(place), "berlin")
        liar.record_sent(1, {site: digest(site)})
        ledger.record_merge(1, "gossip", "average", [], digest("b", site), {"berlin": liar.head()})
    assert faults(tmp_path, sites=sites) == [("two-histories", "berlin")]
    files = [str(tmp_path / place / "berlin" / "run") for place in "01"]
    said = CliRunner().invoke(root, ["audit", "verify", *files])
    assert (said.exit_code, "berlin presented two different ledgers" in said.output) == (1, True)


def test_a_model_that_was_swapped_on_the_way_into_a_merge_is_found(tmp_path):
    ledgers = {site: ledger_of(tmp_path, site) for site in SITES}
    gossip(ledgers, 1)
    ledgers["berlin"].record_sent(2, {"munich": digest("mine")})
    inputs = [MergeInput(site=site, sha256=digest("swapped"), weight=0.5) for site in ("berlin", "cologne")]
    ledgers["munich"].record_merge(2, "gossip", "average", inputs, digest("m"), {})
    texts = [found["text"] for found in verified(tmp_path)["findings"]]
    assert texts == [
        "in round 2 munich merged a different model than berlin sent",
        "in round 2 munich merged a model of cologne that it never sent",
    ]


def test_who_does_not_countersign_a_merge_for_all_is_named_unless_another_leader_took_over(tmp_path):
    ledgers = {site: ledger_of(tmp_path, site) for site in SITES}
    through_leader(ledgers, "munich", 1, adopting=["cologne"])
    assert faults(tmp_path) == [("not-countersigned", "berlin")]
    through_leader({site: ledgers[site] for site in ("berlin", "cologne")}, "cologne", 1, attempt=2)
    assert faults(tmp_path) == []


def test_a_leader_that_gives_two_results_is_found(tmp_path):
    ledgers = {site: ledger_of(tmp_path, site) for site in SITES}
    through_leader(ledgers, "munich", 1, adopting=["berlin"])
    through_leader(ledgers, "munich", 1, adopting=["cologne"], output=digest("other"))
    assert ("two-results", "munich") in faults(tmp_path)


def test_two_who_lead_at_once_are_found(tmp_path):
    """Each has merged the models of some, because the server has told them of different members."""
    ledgers = federation(tmp_path)
    through_leader({site: ledgers[site] for site in ("berlin", "cologne")}, "cologne", 4, output=digest("theirs"))
    assert faults(tmp_path) == []
    through_leader({"munich": ledgers["munich"]}, "munich", 4, output=digest("its own"))
    assert [fault for fault, _ in faults(tmp_path)] == ["two-results"]


def test_keys_are_held_against_the_roster_and_each_other(tmp_path):
    federation(tmp_path)
    ids = {site: site_id(key_of(site).public_key().public_bytes_raw()).hex() for site in SITES}
    roster = tmp_path / "roster.json"

    def written(key_ids):
        sites = [{"name": name, "state": "active", "key_id": id} for name, id in key_ids.items()]
        roster.write_text(json.dumps({"schema": 1, "status": "ok", "data": {"sites": sites}}))
        return "--roster", str(roster)

    assert faults(tmp_path, *written(ids)) == []
    assert faults(tmp_path, *written(ids | {"munich": ids["berlin"]})) == [("wrong-key", "munich")]
    shutil.rmtree(tmp_path / "berlin")  # somebody else writes one in its name
    ledger_of(tmp_path, "berlin", key=Ed25519PrivateKey.generate()).record_sent(1, {"munich": digest("b")})
    assert ("wrong-key", "berlin") in faults(tmp_path)
    roster.write_text("[]")
    with pytest.raises(ConfigError, match="is not a roster"):
        verified(tmp_path, "--roster", str(roster))


def test_invalid_ledger_file_is_reported(tmp_path):
    (tmp_path / "notes").write_text("hello\n")
    with pytest.raises(ConfigError, match="is not a merge ledger"):
        CliRunner().invoke(root, ["audit", "verify", str(tmp_path / "notes")], catch_exceptions=False)
