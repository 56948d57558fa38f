"""The metrics reference names the round phases that the server times."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def test_the_phases_are_the_ones_that_are_timed() -> None:
    code = (ROOT / "server" / "coordinators" / "round_loop.py").read_text()
    timed = re.findall(r'RoundState.\w+, "(\w+)", coordinator', code)
    (row,) = re.findall(
        r"^\| `foedus_round_phase_duration_seconds.*", (ROOT / "docs" / "reference" / "metrics.md").read_text(), re.M
    )
    assert re.findall(r"`(\w+)`", row) == timed
    assert len(timed) == 3
