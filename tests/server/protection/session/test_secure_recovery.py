"""Whether a round may follow one that was aborted after unmasking."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
from foedus.errors import SecureSumFailed
from foedus.server.protection.session.recovery import require_next_round
from foedus.server.storage.records import RoundState, Verdict
from loopback import plan


def check(*, named=True, state=RoundState.SPENT, in_a_row=1):
    previous: Any = SimpleNamespace(number=2, state=state, reason="of no use")
    verdicts = {"eve": (Verdict.REJECTED, "bad-dealer") if named else (Verdict.ACCEPTED, "")}
    parts = [SimpleNamespace(site=site, verdict=verdict, code=code) for site, (verdict, code) in verdicts.items()]
    fed: Any = SimpleNamespace(
        rounds=SimpleNamespace(list_aborted_before=lambda *_: [previous] * in_a_row),
        participations=SimpleNamespace(in_phase=lambda *_: parts),
    )
    run: Any = SimpleNamespace(id="spring", plan=plan(protection="masks", cohort={"minimum": 10}, max_failed_rounds=3))
    require_next_round(fed, run, previous)


def test_aborted_round_is_followed_by_another_only_if_the_faulty_site_is_known():
    check(named=True)
    check(named=False, state=RoundState.EVALUATED)
    with pytest.raises(SecureSumFailed, match="of no use; the faulty site is unknown"):
        check(named=False)


def test_aborted_rounds_count_against_max_failed_rounds():
    check(in_a_row=3)
    with pytest.raises(SecureSumFailed, match=r"max_failed_rounds is 3, and 4 round\(s\) in a row"):
        check(in_a_row=4)
