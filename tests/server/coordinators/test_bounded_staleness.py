"""Bounded staleness (SSP) scheduling: a site's lead is bounded, no site deadlocks, and absent sites block no others."""

from __future__ import annotations

from dataclasses import dataclass, field

import pytest
from foedus.server.coordinators.bounded_staleness import select_startable
from hypothesis import given
from hypothesis import strategies as st


@pytest.mark.parametrize(
    ("max_lead", "clocks", "expected"),
    [
        (0, {"a": 1, "b": 1, "slow": 0}, {}),
        (1, {"a": 2, "b": 1, "slow": 0}, {"b": 1}),
        (2, {"a": 3, "b": 2, "slow": 0}, {"b": 2}),
        (3, {"a": 3, "b": 2, "slow": 0}, {"a": 3, "b": 2}),
        (None, {"a": 99, "b": 2, "slow": 0}, {"a": 99, "b": 2}),
    ],
)
def test_the_lead_is_counted_from_the_slowest(max_lead, clocks, expected):
    assert select_startable({"a", "b"}, {"slow"}, clocks, max_lead) == expected


def test_whoever_comes_late_joins_the_slowest():
    assert select_startable({"new"}, {"a", "b"}, {"a": 9, "b": 8}, 1) == {"new": 8}
    assert select_startable({"new"}, set(), {}, 0) == {"new": 0}


def test_whoever_was_away_holds_nobody_up_and_joins_the_slowest():
    clocks = {"a": 9, "b": 8, "back": 2}
    assert select_startable({"a", "back"}, {"b"}, clocks, 1) == {"a": 9, "back": 8}
    assert select_startable({"a"}, {"b", "back"}, clocks, 1) == {"a": 9}, (
        "also while it still trains what it was once asked"
    )


@dataclass
class Track:
    """Sites that train, each in its own time; ``size`` updates make a model, and free whoever sent them."""

    max_lead: int
    size: int
    idle: set[str]
    clocks: dict[str, int] = field(default_factory=dict)
    at_work: set[str] = field(default_factory=set)
    waiting: set[str] = field(default_factory=set)

    def begin(self) -> None:
        begin = select_startable(self.idle, self.at_work | self.waiting, self.clocks, self.max_lead)
        for site, clock in begin.items():
            assert clock == self.clocks.get(site, 0), "nobody was away"
        self.clocks |= begin
        self.at_work |= begin.keys()
        self.idle -= begin.keys()

    def end(self, site: str) -> None:
        self.at_work.remove(site)
        self.waiting.add(site)
        self.clocks[site] += 1
        if len(self.waiting) == self.size:
            self.idle |= self.waiting
            self.waiting.clear()


@given(st.integers(0, 3), st.integers(1, 5), st.integers(1, 5), st.data())
def test_nobody_leads_by_more_and_nobody_is_ever_stuck(max_lead, num_sites, size, data):
    track = Track(max_lead, min(size, num_sites), {f"site-{index}" for index in range(num_sites)})
    for _ in range(40):
        track.begin()
        # Whoever is at work has begun with at most so much of a lead, and the slowest goes on.
        assert track.at_work
        assert max(track.clocks[site] for site in track.at_work) - min(track.clocks.values()) <= max_lead
        track.end(data.draw(st.sampled_from(sorted(track.at_work))))
