"""In ``sketch`` mode, a dealer and a holder that contradict each other are both excluded."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest
from foedus.extensions.frozen_modes.protocol.dealing import SharingScheme
from foedus.extensions.frozen_modes.sharing.field import Elements, add
from foedus.extensions.frozen_modes.sharing.sketches import ROWS
from foedus.privacy.secagg.server.state_machine import MaskingPhase
from masked_sessions import federation
from sketch_attacks import dealing_badly, fails, masking_and_not, ready, require_estimates

pytestmark = pytest.mark.adversarial

TEN = federation(10)


def to_one_holder(place: int, column: int) -> Callable[[SharingScheme, Elements], None]:
    def tamper(dealing: SharingScheme, rows: Elements) -> None:
        rows[place, column] = add(rows[place : place + 1, column], np.uint64(1))[0]

    return tamper


def test_a_dealer_and_a_holder_that_contradict_each_other_are_both_left_out(monkeypatch: pytest.MonkeyPatch) -> None:
    run = ready(TEN)
    _, liar = masking_and_not(run)
    victim = next(site for site in reversed(TEN.ids) if site != liar)
    dealing_badly(monkeypatch, [liar], to_one_holder(TEN.ids.index(victim), 9))
    run.deal()
    run.to(MaskingPhase.SUMS)
    judged = run.collection.candidates
    assert judged is not None
    assert (set(judged.refused), judged.num_faulty) == ({liar, victim}, 1)
    assert all("one of them is faulty" in reason for reason in judged.refused.values())
    require_estimates(run)
    run.require_exact()


def test_masks_that_two_holders_were_dealt_otherwise_start_the_round_anew(monkeypatch: pytest.MonkeyPatch) -> None:
    run = ready(TEN)
    liar, _ = masking_and_not(run)
    victims = [place for place, site in enumerate(TEN.ids) if site != liar][:2]

    def tamper(dealing: SharingScheme, rows: Elements) -> None:
        for place in victims:
            to_one_holder(place, ROWS + 5)(dealing, rows)

    dealing_badly(monkeypatch, [liar], tamper)
    run.deal()
    run.to(MaskingPhase.PRODUCTS)
    blamed = fails(run.collection.close, "bad-dealer")
    assert liar in blamed
    assert len(blamed) == 2
