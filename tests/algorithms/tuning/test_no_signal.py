"""Statistics of pure noise are told from those of working sites, also of small ones and under attack."""

import numpy as np
import pytest
from foedus.algorithms.tuning.statistics import RecordGradient, encode_record, lacks_signal
from foedus.models.layout import infer_layout
from foedus.models.structure import find_structure

STRUCTURE = find_structure(infer_layout({"weight": np.zeros((2, 8)), "bias": np.zeros(2)}))


def draw_statistics(rng, spread=1.0):
    losses, errors, lengths = rng.lognormal(0, spread, (3, 200))
    record = RecordGradient(losses, {"bias": errors, "head": errors * lengths}, {}, {})
    return encode_record(STRUCTURE, record, initial=True).mean(axis=0)


def count_alarms(draw, deviation):
    rng = np.random.default_rng(0)
    return sum(lacks_signal(STRUCTURE, draw(rng), deviation, initial=True) for _ in range(50))


@pytest.mark.parametrize("deviation", [0.001, 0.05, 0.1, 0.5])
@pytest.mark.parametrize("spread", [0.1, 2.0])
def test_working_sites_raise_no_alarm(deviation, spread):
    assert count_alarms(lambda rng: rng.normal(draw_statistics(rng, spread), deviation), deviation) == 0


@pytest.mark.parametrize("stated", [0.03, 0.003])
def test_pure_noise_raises_an_alarm(stated):
    assert count_alarms(lambda rng: rng.normal(0 * draw_statistics(rng), 0.03), stated) >= 48


@pytest.mark.parametrize("deviation", [0.04, 0.08, 0.16, 0.3])
def test_a_byzantine_site_cannot_hide_the_signal_from_a_median(deviation):
    rng = np.random.default_rng(0)
    for _ in range(50):
        exact_S = draw_statistics(rng)
        honest = [rng.normal(exact_S, deviation), rng.normal(exact_S, 2.5 * deviation)]
        for forged_S in (0 * exact_S, np.full_like(exact_S, -1e6), -1e6 * (exact_S > 0.01)):
            median_S = np.median([*honest, forged_S], axis=0)
            assert not lacks_signal(STRUCTURE, median_S, deviation / 3**0.5, initial=True, robust=True)


def test_an_understated_noise_raises_no_alarm():
    """A Byzantine site can pull the median of the stated noise down to that of the largest site."""
    assert count_alarms(lambda rng: rng.normal(draw_statistics(rng), 0.5), 0.001) == 0
