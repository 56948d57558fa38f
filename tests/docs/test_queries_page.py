"""The query, site configuration and policy in the analytics guide are valid."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

from foedus.client_sdk.config import SiteConfig
from foedus.client_sdk.policy import Policy, QuerySettings
from foedus.core.configuration import validate
from foedus.privacy.analytics.query import Query

PAGE = (Path(__file__).resolve().parents[2] / "docs" / "guides" / "analytics.md").read_text()
BLOCKS = [tomllib.loads(block) for block in re.findall(r"^```toml\n(.*?)^```", PAGE, re.DOTALL | re.MULTILINE)]


def test_the_query_and_the_sites_files() -> None:
    query, site, policy = BLOCKS
    asked = validate(Query, query, "the page")
    config = validate(SiteConfig, site | {"name": "a", "federation": "f", "server": "h:1"}, "the page")
    assert config.records is not None
    allowed = validate(Policy, policy, "the page").analytics
    allowed.require(asked)
    left_out = set(re.findall(r"^# (\w+) = ", PAGE, re.MULTILINE))
    assert set(policy["analytics"]) | left_out == set(QuerySettings.model_fields)
    assert QuerySettings().min_records == 5
    assert "5 by default" in PAGE
