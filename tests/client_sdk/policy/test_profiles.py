"""Named profiles write the limits that their description claims."""

import pytest
from foedus.client_sdk.policy import format_policy_toml
from foedus.client_sdk.policy.consent import select_profile
from foedus.client_sdk.policy.profiles import describe_profile
from foedus.client_sdk.storage.home import SiteHome
from foedus.errors import ConfigError


@pytest.fixture
def home(tmp_path):
    (home := SiteHome(tmp_path)).policy.write_text(format_policy_toml({"toy": "any"}))
    return home


def test_profile_tightens_a_new_policy_and_is_never_weakened(home):
    assert select_profile(home, "open").relaxed
    secure = select_profile(home, "secure")
    assert (secure.protections, secure.relaxed) == (("masks", "committee"), False)
    assert "two committee candidates" in describe_profile(secure)[2]
    competitors = select_profile(home, "competitors")
    assert (competitors.protections, competitors.for_sums().colluding_all_but) == (("masks",), 3)
    assert "all sites but three" in describe_profile(competitors)[2]
    with pytest.raises(ConfigError, match="would weaken"):
        select_profile(home, "secure")


def test_profile_is_refused_if_other_keys_contradict_its_claims(home):
    home.policy.write_text(before := home.policy.read_text() + "[secure]\nmin_honest = 2\n")
    with pytest.raises(ConfigError, match="weaken the profile"):
        select_profile(home, "secure")
    assert home.policy.read_text() == before
