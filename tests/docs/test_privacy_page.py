"""The privacy budget guide's table of repeated runs agrees with the accountant."""

import re
from pathlib import Path

import pytest
from foedus.privacy import epsilon
from foedus.privacy.accounting.calibration import find_noise_multiplier
from foedus.privacy.events import Gaussian

PAGE = (Path(__file__).parents[2] / "docs" / "guides" / "privacy-budget.md").read_text(encoding="utf-8")


def read_row(label):
    (cells,) = re.findall(rf"^\| {label} \| (.+) \|$", PAGE, re.M)
    return [float(cell) for cell in cells.split("|")]


def test_totals_match_the_accountant():
    run = Gaussian(noise_multiplier=find_noise_multiplier(3.0, 1e-5, 1.0, 1))
    totals = [epsilon([run] * int(count), delta=1e-5) for count in read_row("Runs")]
    assert read_row("Total ε") == pytest.approx(totals, abs=0.05)
