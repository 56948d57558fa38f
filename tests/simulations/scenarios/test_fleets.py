"""Every coordinator on the same scenario, with stragglers, lossy links, site churn and one Byzantine site."""

from __future__ import annotations

from pathlib import Path

import pytest
from foedus.simulations.scenarios.outcome import run_case
from foedus.simulations.scenarios.settings import read_scenario

FILE = """
title = "Coordinators among slow machines and liars"
task = "foedus.simulations.datasets.classifier:classifier"
parameters = { source = "digits", hidden = [16] }
partition = { kind = "iid", sites = 8 }
attack = { name = "ipm", sites = 1, parameters = { epsilon = 5.0 } }
stragglers = { share = 0.25 }

[fleet]
typical = { step_seconds = 0.1, drop_out = 0.1, on_seconds = 300, off_seconds = 30 }
spread = 1.0
stragglers = 0.2
lines = [{ down_bytes_per_second = 1e6, up_bytes_per_second = 2.5e5, latency_seconds = 0.05, loss = 0.05 }]

[plan]
privacy = "none"
protection = "none"
rounds = 4
training = { epochs = 2, batch_size = 10, learning_rate = 0.1 }
aggregator = { name = "median" }

[cases.synchronous]
plan.cohort = { count = 6 }

[cases.asynchronous]
plan.coordinator = "asynchronous"
plan.buffer = { size = 4 }

[cases.gossip]
plan.coordinator = "gossip"
plan.gossip = { topology = "full", mixing = "clipped", liars = 1 }
plan.aggregator = { name = "mean" }
"""


@pytest.mark.slow
def test_every_coordinator_learns_on_one_fleet_and_says_what_that_took(tmp_path: Path) -> None:
    (tmp_path / "fleet.toml").write_text(FILE)
    scenario = read_scenario(str(tmp_path / "fleet.toml"))
    for name in scenario.cases:
        (history,) = run_case(scenario, name).histories
        first, *_, last = history.rounds
        assert last.metrics["accuracy"] > 0.7, name
        assert 0 < first.seconds < last.seconds, name
        assert 0 < first.num_bytes < last.num_bytes, name


def test_a_scenario_runs_although_a_site_has_another_unit(tmp_path):
    plan = "plan = { rounds = 2 }"
    (tmp_path / "units.toml").write_text(f'title = "Units"\ntask = "laboratory_task:make_sites"\n[cases.one]\n{plan}\n')
    result = run_case(read_scenario(str(tmp_path / "units.toml")), "one")
    assert [one.code for one in result.notices if "creatinine" in one.text] == ["columns_accepted_west"]
