"""The policies on the site's pages have the effects that the text claims. The reference lists all keys."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

from foedus.client_sdk.policy import Policy
from foedus.client_sdk.policy.profiles import apply_profile, find_profile
from foedus.core.configuration import validate

PAGES = Path(__file__).resolve().parents[2] / "docs" / "operations"


def read_first_policy(page: str) -> Policy:
    blocks = re.findall(r'^```toml title="policy.toml"\n(.*?)^```', (PAGES / page).read_text(), re.DOTALL | re.M)
    return validate(Policy, tomllib.loads(blocks[0]), page)


def test_default_policy_allows_no_task_but_plain_updates_without_a_budget() -> None:
    default = Policy()
    assert default.tasks == {}
    assert "none" in default.protections
    assert not default.limits_of("training").limited
    assert find_profile(default) == "open"


def test_safe_policy_requires_approval_secure_aggregation_and_noise() -> None:
    policy = read_first_policy("../who-sees-what.md")
    assert policy.approve_studies
    assert find_profile(policy) == "secure"
    assert policy.has_budget("heart")
    written: dict[str, object] = {}
    apply_profile(written, Policy(), "secure")
    assert written == {"protections": list(policy.protections), "small_sums": policy.small_sums}


def test_competitors_example_is_what_the_profile_writes() -> None:
    written: dict[str, object] = {}
    apply_profile(written, Policy(), "competitors")
    assert read_first_policy("site-policy.md") == validate(Policy, written, "the profile")
