"""Queries with questions compare the units that the sites state."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from foedus.client_sdk.storage.home import SiteHome
from foedus.errors import AnalysisFailed, SecureSumFailed
from foedus.extensions.analytics.counters import decode
from foedus.extensions.analytics.flow_checks import check_units
from foedus.extensions.analytics.server import coordinator
from foedus.extensions.analytics.sessions import build_query_event
from foedus.extensions.analytics.simulation import describe_session, draw_noise
from foedus.extensions.analytics.site.records import Records
from foedus.extensions.analytics.steps import add_units_step
from query_federation import asked, query_trial
from real_sites import serving
from stub_calls import ask_query

MEAN = {"kind": "mean", "column": "weight", "low": 0, "high": 300}
HISTOGRAM = {"kind": "histogram", "column": "weight", "edges": [0, 80, 300]}
TABLE = "\n[data.tables.t]\n"
PROBLEM = "the sites state different units for weight; give it a unit in [dictionary], to which they then convert"


def write_weights(home: SiteHome, header: str, value: float) -> None:
    (home.path / "t.csv").write_text(f"{header},height\n" + f"{value},170\n" * 30)
    policy = home.policy.read_text().partition(TABLE)[0]
    entry = f'path = "{home.path / "t.csv"}"\ncolumns = ["weight"]\noptions.rename.weight = "{header}"\n'
    home.policy.write_text(policy + TABLE + entry)


@pytest.mark.parametrize("kind", ["skellam", "discrete-gaussian"])
def test_flags_survive_the_noise_and_cost_nothing(kind: str) -> None:
    plain = asked(HISTOGRAM, noise={"kind": kind, "multiplier": 2}, records_per_person=100)
    query, rng = add_units_step(plain), np.random.default_rng(0)
    events = [build_query_event(one, describe_session(one, 5, is_first=True)) for one in (plain, query)]
    assert events[0] == events[1]
    kg_K, lb_K, unstated_K = (
        Records({"weight": [70, 75, 90]}, units=units).compute_counters(query)
        for units in ({"weight": "kg"}, {"weight": "lb"}, {})
    )
    assert decode(query, kg_K + unstated_K)[0].num_records == 6
    noise_K, start = draw_noise(rng, 2 * 200**2, len(kg_K)), plain.shape.num_counters
    check_units(query, 0, query.flow_counters.decode((4 * kg_K + unstated_K + noise_K)[start:]))
    with pytest.raises(AnalysisFailed, match="different units for weight"):
        check_units(query, 0, query.flow_counters.decode((4 * kg_K + lb_K + noise_K)[start:]))


@pytest.mark.slow
async def test_real_sites_compare_their_units(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with query_trial(tmp_path, policies=[""] * 5) as trial:
        for home in trial.homes:
            write_weights(home, "Weight (kg)", 70)

        async def ask_mean(**keys: Any) -> float | None:
            return (await ask_query(trial.local.operator(), asked(MEAN, **keys))).answers[0].estimates[0].value

        async with serving(trial.local, *trial.homes):
            write_weights(trial.homes[0], "Weight", 80)
            assert await ask_mean() == pytest.approx(72, abs=0.01)
            write_weights(trial.homes[0], "Weight (lb)", 176.37)
            assert (await trial.ask(asked(MEAN))).reason == PROBLEM
            assert (await trial.ask(asked(HISTOGRAM, noise={"multiplier": 2}))).reason == PROBLEM
            dictionary = {"weight": {"type": "number", "unit": "kg"}}
            assert await ask_mean(dictionary=dictionary) == pytest.approx(72, abs=0.01)

            async def fail_once(*_values: Any, **_keys: Any) -> None:
                monkeypatch.setattr(coordinator, "collect_phase", collect_phase)
                raise SecureSumFailed("the first attempt fails")

            write_weights(trial.homes[0], "Weight (kg)", 80)
            collect_phase = coordinator.collect_phase
            monkeypatch.setattr(coordinator, "collect_phase", fail_once)
            assert (await trial.ask(asked(MEAN))).state == "answered"
            assert trial.local.fed.queries.recent(1)[0].attempt == 2
