"""Storage of rounds aborted after unmasking: recorded once and permanently, with the run's model unchanged."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from foedus.core.clock import ManualClock
from foedus.protos.messages import Phase, UploadHeader, Work
from foedus.server.storage.database import Store
from foedus.server.storage.participations import ParticipationRecords
from foedus.server.storage.records import RoundState, Verdict
from foedus.server.storage.registry import Registry
from foedus.server.storage.rounds import RoundRecords
from foedus.server.storage.runs import RunRecords
from loopback import plan

SHA = "ab" * 32
SITES = ("a", "b", "c", "d")


@pytest.fixture
def records(tmp_path):
    store, clock = Store(tmp_path / "foedus.db"), ManualClock()
    registry = Registry(store, clock)
    for site in SITES:
        registry.add(site, "site", key_sha256="1" * 64, expires=9e9)
    yield SimpleNamespace(
        registry=registry,
        runs=RunRecords(store, clock),
        rounds=RoundRecords(store, clock),
        participations=ParticipationRecords(store, clock),
    )
    store.close()


def opened(records, number=1, run=None, base=SHA, protection="masks"):
    run = run or records.runs.create(plan(), SHA).id
    records.rounds.open(
        run,
        number,
        available=SITES,
        cohort=SITES,
        target=4,
        quorum=4,
        protection=protection,
        base_sha256=base,
        base_optimizer_sha256="11" * 32,
        base_aggregator_sha256=None,
    )
    for site in SITES:
        upload = UploadHeader(run, number, SHA, SHA, 4, "cd" * 32, 5, 1, {})
        records.participations.settle(Work(run, number, Phase.TRAIN), site, Verdict.ACCEPTED, upload=upload)
    return run


def spend(records, run, number=1, **changes):
    values = {"code": "sketch-mismatch", "reason": "not judged", "summed": "abc", "blamed": "", "marked": "abc"}
    return records.rounds.abort_unmasked(run, number, **{**values, "memory": 0.5, **changes})


def rates(records):
    return [records.registry.get_reputation(site).rejection_rate for site in SITES]


@pytest.mark.parametrize("closed", [False, True])
def test_a_round_is_spent_once_and_the_run_keeps_its_model(records, closed):
    run = opened(records)
    if closed:
        records.rounds.close(run, 1, absent={})
    for _ in range(2):  # as after a restart
        round = spend(records, run)
    assert (round.state, round.reason, round.protection) == (RoundState.SPENT, "not judged", "masks")
    assert round.latest == (SHA, "11" * 32, None)
    assert round.finished is not None
    assert rates(records) == [0.5, 0.5, 0.5, 0]
    parts = records.participations.in_phase(run, 1, Phase.TRAIN)
    assert [(part.summed, part.code, str(part.verdict)) for part in parts] == [
        (True, "sketch-mismatch", "accepted"),
        (True, "sketch-mismatch", "accepted"),
        (True, "sketch-mismatch", "accepted"),
        (False, "", "accepted"),
    ]
    assert records.rounds.close(run, 1, absent={}).state is RoundState.SPENT


def test_who_is_to_blame_is_rejected_and_marked_whether_in_the_sum_or_not(records):
    run = opened(records)
    spend(records, run, code="bad-dealer", blamed="cd", marked="cd")
    parts = {part.site: part for part in records.participations.in_phase(run, 1, Phase.TRAIN)}
    assert [str(parts[site].verdict) for site in SITES] == ["accepted", "accepted", "rejected", "rejected"]
    assert [parts[site].summed for site in SITES] == [True, True, True, False]
    assert rates(records) == [0, 0, 0.5, 0.5]


def test_a_round_that_has_a_model_is_not_spent_any_more(records):
    run = opened(records)
    records.rounds.close(run, 1, absent={})
    committed = {"model_sha256": "22" * 32, "optimizer_sha256": None, "aggregator_sha256": None, "metrics": {}}
    records.rounds.commit(run, 1, **committed, scores={}, memory=0.5)
    assert spend(records, run).state is RoundState.COMMITTED
    assert rates(records) == [0, 0, 0, 0]
    assert records.rounds.last(run).latest == ("22" * 32, None, None)


def test_the_rounds_in_a_row_before_one_that_were_spent(records):
    run = opened(records)
    records.rounds.close(run, 1, absent={})
    committed = {"model_sha256": "22" * 32, "optimizer_sha256": None, "aggregator_sha256": None, "metrics": {}}
    records.rounds.commit(run, 1, **committed, scores={}, memory=0.5, evaluates=False)
    for number in (2, 3):
        opened(records, number, run, "22" * 32)
        spend(records, run, number)
    found = {
        number: [round.number for round in records.rounds.list_aborted_before(run, number)] for number in (1, 2, 3, 4)
    }
    assert found == {1: [], 2: [], 3: [2], 4: [3, 2]}
    assert "22" * 32 in records.runs.blobs_in_use()
