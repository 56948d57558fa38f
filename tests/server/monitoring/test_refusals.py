"""Identical refusals are printed once."""

from __future__ import annotations

from foedus.server.monitoring.refusals import RefusalFilter


def test_watch_prints_each_reason_once_and_names_every_site():
    attempt = [
        ("work_refused", "a", "Veto: too few"),
        ("work_refused", "b", "Veto: too few"),
        ("work_refused", "c", "Veto: closed"),
        ("round_failed", "", "no quorum; a, b refused (Veto: too few); c refused (Veto: closed)"),
    ]
    refusals = RefusalFilter()
    assert [refusals.shorten(*event) for event in attempt] == [
        "Veto: too few",
        "same reason as a",
        "Veto: closed",
        "no quorum; a, b refused (see above); c refused (see above)",
    ]
    assert [refusals.shorten(*event) for event in attempt] == [None, None, None, "see above"]
