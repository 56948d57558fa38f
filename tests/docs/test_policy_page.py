"""The site page lists every top-level policy key with its default."""

from __future__ import annotations

import re
from pathlib import Path

from foedus.client_sdk.policy import Policy, TaskPolicy
from foedus.plan import PROTECTIONS

PAGE = (Path(__file__).resolve().parents[2] / "docs" / "operations" / "site.md").read_text()
SECTION = PAGE.split("## Policy\n")[1].split("\n### Profiles")[0].split("\n## ")[0]
ROWS = {
    key: (default, meaning) for key, default, meaning in re.findall(r"^\| `(\w+)` \| (.+?) \| (.+) \|$", SECTION, re.M)
}


def test_every_key_is_there_and_no_other() -> None:
    assert list(ROWS) == list(Policy.model_fields)
    assert all(f"`{key}`" in ROWS["tasks"][1] for key in TaskPolicy.model_fields)


def test_the_defaults_are_those() -> None:
    usual = Policy()
    assert (ROWS["tasks"][0], usual.tasks) == ("none", {})
    assert (ROWS["datasets"][0], usual.limits_of("any").limited) == ("no limit", False)
    assert (ROWS["hours"][0], usual.hours) == ("always", None)
    assert ROWS["smallest_cohort"][0] == str(usual.smallest_cohort)
    assert (ROWS["max_rounds"][0], usual.max_rounds) == ("no limit", None)
    assert (ROWS["evaluate"][0], usual.evaluate) == ("true", True)
    assert ROWS["protections"][0] == "all but the last"
    *allowed, last = re.findall(r"`\"(\w+)\"`", ROWS["protections"][1])
    assert (usual.protections, last) == (PROTECTIONS, "homomorphic") == (tuple(allowed), last)
    assert (ROWS["committee"][0], usual.committee.candidates) == ("any candidate on the roster", "any")
    assert (ROWS["analytics"][0], usual.analytics.columns) == ("no queries", ())
