"""A site's secure aggregation store: the record of base models that it trained from survives restarts and upgrades."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from foedus.client_sdk.storage.secagg_store import SecAggStore
from foedus.privacy.secagg.client.model_reuse import ModelUse
from foedus.privacy.secagg.client.state import Stage
from foedus.protos.messages import Phase, Work
from masked_sessions import MODEL, federation, server, session

TEN = federation(10)
ELSEWHERE = Work("another", 1, Phase.TRAIN)


@pytest.fixture
def store(tmp_path: Path) -> Iterator[SecAggStore]:
    made = SecAggStore.open(tmp_path)
    yield made
    made.close()


def states_of(site: bytes, *stages: Stage):
    """Yield a masking session and a site's state in it, at each of these stages."""
    run = server(TEN, session(TEN))
    for step in (run.offer, run.send, run.send, run.mask, run.send, run.send):
        step()
        if run.sites[site].state.stage in stages:
            yield run, run.sites[site].state


def test_what_is_sent_is_remembered_before_it_is_known_what_it_is_summed_with(
    store: SecAggStore, tmp_path: Path
) -> None:
    """What it has acknowledged is not known to be summed: not before it has seen that others have too."""
    before = None
    for run, state in states_of(TEN.ids[0], Stage.MASKED, Stage.ACKED, Stage.REVEALED):
        store.save(state, before)
        before = state
        again = SecAggStore.open(tmp_path)  # as a site that was killed now, and is started again
        (training,) = again.trainings(MODEL.hex(), ELSEWHERE)
        again.close()
        known = frozenset(run.collection.masked) if state.stage is Stage.REVEALED else None
        assert training == ModelUse("spring", 3, run.described.colluders, known)
    assert known is not None
    assert store.trainings(MODEL.hex(), Work("spring", 3, Phase.TRAIN)) == ()
    assert store.trainings("00" * 32, ELSEWHERE) == ()


def test_the_end_of_a_round_forgets_none_of_it(store: SecAggStore) -> None:
    (_, state), *_ = states_of(TEN.ids[0], Stage.MASKED)
    store.save(state, None)
    store.forget("spring", 3)
    store.forget("spring", 9)
    (training,) = store.trainings(MODEL.hex(), ELSEWHERE)
    assert training.summed is None


def test_who_has_sent_nothing_has_not_trained(store: SecAggStore) -> None:
    (_, state), *_ = states_of(TEN.ids[0], Stage.SHARES_SENT)
    store.save(state, None)
    assert store.trainings(MODEL.hex(), ELSEWHERE) == ()


def test_another_attempt_is_another_training_of_the_same_round(store: SecAggStore) -> None:
    (_, state), *_ = states_of(TEN.ids[0], Stage.MASKED)
    store.save(state, None)
    again = replace(state, descriptor=replace(state.descriptor, attempt=2))
    store.save(again, state)
    first, second = store.trainings(MODEL.hex(), ELSEWHERE)
    assert first == second
    assert first.work == ("spring", 3)


def test_a_sum_that_schema_3_noted_when_it_was_acknowledged_is_not_known(tmp_path: Path) -> None:
    SecAggStore.open(tmp_path).close()
    with sqlite3.connect(tmp_path / "sums.sqlite") as db:
        db.execute("INSERT INTO trainings VALUES ('spring', 1, 1, 'aa', 2, ?)", (b"".join(TEN.ids),))
        db.execute("PRAGMA user_version = 3")
    db.close()
    store = SecAggStore.open(tmp_path)
    assert store.trainings("aa", ELSEWHERE) == (ModelUse("spring", 1, 2, None),)
    store.close()


def test_what_an_older_file_says_was_masked_is_a_training_of_unknown_sites(tmp_path: Path) -> None:
    with sqlite3.connect(tmp_path / "sums.sqlite") as db:
        db.executescript(
            """
            CREATE TABLE sums (run TEXT NOT NULL, round INTEGER NOT NULL, model_sha256 TEXT NOT NULL,
                masked INTEGER NOT NULL, roster_version INTEGER NOT NULL, state TEXT NOT NULL,
                PRIMARY KEY (run, round)) STRICT;
            CREATE INDEX sums_by_model ON sums (model_sha256);
            INSERT INTO sums VALUES ('spring', 1, 'aa', 1, 4, '{}'), ('spring', 2, 'bb', 0, 4, '{}');
            PRAGMA user_version = 1;
            """
        )
    db.close()
    store = SecAggStore.open(tmp_path)
    assert store.trainings("aa", ELSEWHERE) == (ModelUse("spring", 1, 0, None),)
    assert store.trainings("bb", ELSEWHERE) == ()
    assert store.roster_version() == 4
    assert store.is_over("spring", 1)
    store.close()
