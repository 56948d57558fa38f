"""The differential privacy guide lists every dataset budget key with its default."""

import json
import re
from pathlib import Path

from foedus.client_sdk.policy import Policy

PAGE = (Path(__file__).parents[2] / "docs" / "guides" / "differential-privacy.md").read_text(encoding="utf-8")


def test_budget_table_matches_the_defaults():
    section = PAGE.split("## The privacy ledger\n")[1].split("\n## ")[0]
    rows = re.findall(r"^\| `(\w+)` \| (.+?) \| .+ \|$", section, re.M)
    shown = [(key, None if default == "no limit" else json.loads(default.strip("`"))) for key, default in rows]
    assert shown == list(Policy().limits_of("any").model_dump().items())
