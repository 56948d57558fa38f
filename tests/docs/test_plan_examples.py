"""The server accepts the plans shown in the guides."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

import pytest
from foedus.plan import Plan
from foedus.planning.validation import validate_plan

GUIDES = Path(__file__).resolve().parents[2] / "docs" / "guides"
BASE = {"name": "n", "task": "t", "rounds": 10, "training": {"steps": 1}, "cohort": {"minimum": 5}}


@pytest.mark.parametrize("guide", ["asynchronous", "gossip"])
def test_plans_are_valid(guide):
    blocks = re.findall(r"^```toml\n(.*?)^```", (GUIDES / f"{guide}.md").read_text(), re.DOTALL | re.MULTILINE)
    assert blocks
    for block in blocks:
        validate_plan(Plan.model_validate(BASE | tomllib.loads(block)))
