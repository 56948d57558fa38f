"""Simulated machines: each site's draw is independent of the other sites and follows the fleet's distributions."""

from __future__ import annotations

import itertools
import math
import statistics

import pytest
from foedus.errors import ConfigError
from foedus.simulations.virtual.fleet import CABLE, MOBILE, Fleet, Line, Machine, make_rng

SITES = [f"site-{number}" for number in range(4000)]


def test_speeds_are_lognormal_with_the_median_that_was_asked_for() -> None:
    fleet = Fleet(Machine(step_seconds=3.0), spread=0.7, lines=(CABLE, MOBILE))
    machines = [fleet.machine(site, seed=1) for site in SITES]
    logs = [math.log(machine.step_seconds) for machine in machines]
    assert statistics.mean(logs) == pytest.approx(math.log(3), abs=0.05)
    assert statistics.stdev(logs) == pytest.approx(0.7, abs=0.03)
    assert sum(machine.line is CABLE for machine in machines) / len(machines) == pytest.approx(0.5, abs=0.04)


def test_a_site_is_the_same_in_every_run_of_a_seed_and_another_under_another() -> None:
    fleet = Fleet(Machine(step_seconds=1.0), spread=1.0)
    assert fleet.machine("north", 1) == fleet.machine("north", 1)
    assert fleet.machine("north", 1) != fleet.machine("north", 2)
    assert fleet.machine("north", 1) != fleet.machine("south", 1)


def test_stragglers_are_as_many_and_as_slow() -> None:
    fleet = Fleet(Machine(step_seconds=1.0), stragglers=0.1, straggler_factor=20.0)
    seconds = [fleet.machine(site, seed=1).step_seconds for site in SITES]
    assert set(seconds) == {1.0, 20.0}
    assert seconds.count(20.0) / len(seconds) == pytest.approx(0.1, abs=0.02)


def test_a_named_site_has_its_own_machine() -> None:
    slow = Machine(step_seconds=99.0)
    assert Fleet(Machine(step_seconds=1.0), spread=1.0, named={"slow": slow}).machine("slow", 1) is slow


def test_bytes_take_time_each_way() -> None:
    line = Line(down_bytes_per_second=1000, up_bytes_per_second=100, latency_seconds=0.5)
    assert (line.down_seconds(2000), line.up_seconds(2000)) == (2.5, 20.5)


def test_a_site_comes_and_goes_with_the_means_of_its_machine() -> None:
    periods = Machine(on_seconds=100.0, off_seconds=10.0).periods(make_rng(0, "site", "periods"))
    on, off = zip(*itertools.islice(periods, 4000), strict=True)
    assert statistics.mean(on) == pytest.approx(100, rel=0.06)
    assert statistics.mean(off) == pytest.approx(10, rel=0.06)
    assert next(Machine().periods(make_rng(0, "site", "periods")), "never") == "never"


@pytest.mark.parametrize("wrong", [{"drop_out": 1.5}, {"step_seconds": -1.0}, {"on_seconds": 0.0}])
def test_machines_that_cannot_be_are_refused(wrong: dict[str, float]) -> None:
    with pytest.raises(ConfigError, match=next(iter(wrong))):
        Machine(**wrong)


@pytest.mark.parametrize("wrong", [{"up_bytes_per_second": 0.0}, {"latency_seconds": -1.0}, {"loss": 2.0}])
def test_lines_that_cannot_be_are_refused(wrong: dict[str, float]) -> None:
    with pytest.raises(ConfigError, match=next(iter(wrong))):
        Line(**wrong)


def test_fleets_that_cannot_be_are_refused() -> None:
    with pytest.raises(ConfigError, match="stragglers is 2"):
        Fleet(stragglers=2)
