"""Only a plan or a session that names a frozen mode loads the extension, and a failed load refuses it."""

import sys
from unittest.mock import Mock

import numpy as np
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from foedus.client_sdk.protection.session.dry_run import dry_run_plan
from foedus.core import extensions
from foedus.errors import ConfigError
from foedus.extensions.frozen_modes.server.groups import GroupServer
from foedus.models.layout import infer_layout
from foedus.models.modelfile import Model
from foedus.planning.check.verdict import check_plan
from foedus.planning.validation import validate_plan
from foedus.privacy.secagg.client.policy import SumPolicy
from loopback import loopback, plan
from masked_sessions import federation, local
from real_sites import enrolled, make_adder, serving, sign_roster
from secure_groups import grouped, policy

CANNOT_LOAD = "the extension for the secure aggregation modes groups, sketch and shares cannot be loaded"


@pytest.fixture
def load(monkeypatch):
    monkeypatch.setattr(extensions, "load_module", spy := Mock(wraps=extensions.load_module))
    return spy


@pytest.mark.middle
async def test_a_run_with_masks_loads_no_extension(tmp_path, load):
    operator, arrays = Ed25519PrivateKey.generate(), {"w": np.zeros(3, np.float32)}
    wanted = plan(protection="masks", cohort={"minimum": 5}, rounds=1)
    dry_run_plan(arrays["w"], 1, wanted, SumPolicy(), tmp_path)
    async with loopback(tmp_path) as server:
        homes = [await enrolled(server, f"site-{n}", operator, source=make_adder(n / 8)) for n in range(5)]
        sign_roster(server, operator)
        async with serving(server, *homes):
            shown = await server.ended(await server.submit(wanted, Model.of(infer_layout(arrays), arrays)))
    assert (shown.state, shown.reason) == ("finished", "")
    assert load.call_args_list == []


@pytest.mark.middle
@pytest.mark.parametrize("num_sites", [2, 10])
@pytest.mark.parametrize("rule", [{"name": "mean"}, {"name": "multi-krum", "f": 1}, {"name": "dnc", "f": 1}], ids=str)
@pytest.mark.parametrize("protection", ["auto", "masks", "committee"])
def test_plan_check_loads_no_extension_for_another_mode(protection, rule, num_sites, load):
    values = {"name": "study", "task": "toy", "rounds": 2, "training": {"epochs": 1}}
    check_plan(values | {"protection": protection, "aggregator": rule}, num_sites)
    assert load.call_args_list == []


@pytest.mark.parametrize("protection", ["groups", "sketch", "shares"])
def test_a_plan_is_refused_if_the_extension_cannot_be_loaded(protection, monkeypatch):
    wanted = plan(protection=protection, aggregator={"name": "multi-krum", "f": 1}, cohort={"minimum": 25})
    monkeypatch.setitem(sys.modules, "foedus.extensions.frozen_modes.planning.validation", None)
    with pytest.raises(ConfigError, match=CANNOT_LOAD):
        validate_plan(wanted)


def test_a_site_that_cannot_load_the_conditions_of_a_mode_sends_no_key(monkeypatch):
    made = federation(25)
    session, site = grouped(made, 5), made.sites(policy())[0]
    offer = GroupServer(session, made.roster).offer()
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "foedus.extensions.frozen_modes.client.policy", None)
        with pytest.raises(ConfigError, match=CANNOT_LOAD):
            site.join(offer, local(session))
    assert not site.sent
    site.join(offer, local(session))
    assert site.sent
