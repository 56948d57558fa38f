"""Stored sessions that a site would no longer join still open, and keep what they may have revealed."""

import json
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
from foedus.client_sdk.storage.secagg_store import SecAggStore
from foedus.privacy.secagg.client.state import Exposure, Stage, deserialise_state, serialise_state
from foedus.privacy.secagg.parameters.descriptor import Mode
from foedus.privacy.secagg.server.state_machine import MaskingPhase
from foedus.privacy.secagg.server.unmasking import RecoveredMasks, unmask_sum
from foedus.privacy.secrets import Secret
from foedus.protos.messages import Phase, Work
from foedus.server.secagg_state.sessions import SecAggSessions
from malicious_servers import TEN, up_to
from masked_sessions import next_attempt, server, session

each_mode = pytest.mark.parametrize("mode", [Mode.GROUPS, Mode.SKETCH, Mode.SHARES])
SHARING_SECRET = "5ec4e7" * 8


def store_as(mode, stage, phase=MaskingPhase.ACKS, **changes):
    """Return a site whose stored state is that of a removed mode."""
    site = up_to(phase).sites[TEN.ids[0]]
    descriptor = replace(site.state.descriptor, mode=mode, reserved=bytes(range(22)))
    table = json.loads(site.stored.reveal()) | {"stage": stage, "descriptor": descriptor.to_bytes().hex()}
    site.stored = Secret(json.dumps(table | {"asked": [], "sharing": {"vector": SHARING_SECRET}} | changes))
    return site


def retry(site, without=()):
    """Offer the site another attempt under masks, and return its refusal."""
    others = [other for other in TEN.sites(site.member.policy) if other.id != site.id]
    run = server(TEN, next_attempt(session(TEN, num_coordinates=20), without), sites=[site, *others])
    run.offer()
    run.send()
    return site.refusal


@each_mode
@pytest.mark.parametrize("stage", range(8, 13))
def test_open_session_is_over_and_keeps_its_exposure(mode, stage):
    site = store_as(mode, stage)
    assert (site.state.stage, site.state.answers) == (Stage.ENDED, ())
    assert site.state.exposures == (Exposure(TEN.ids, 7),)
    assert deserialise_state(serialise_state(site.state.to_tombstone())).exposures == site.state.exposures
    assert "both attempts could be unmasked" in retry(site, without=TEN.ids[6:]).reason


@each_mode
def test_unmasked_round_stays_spent(mode):
    assert retry(store_as(mode, Stage.REVEALED, MaskingPhase.UNMASK)).code == "already-revealed"


def test_acknowledged_selection_allows_no_other_attempt():
    earlier = [[[site.hex() for site in TEN.ids], 0]]
    site = store_as(Mode.SHARES, Stage.ENDED, earlier=earlier, masked=None, refusal=["undecodable", "", []])
    assert "the sum that this site approved" in retry(site).reason


def test_forgetting_a_round_erases_its_secrets(tmp_path):
    site, store = store_as(Mode.SKETCH, 9), SecAggStore.open(tmp_path)
    store._db.execute("INSERT INTO sums VALUES ('spring', 3, ?)", (site.stored.reveal(),))
    assert SHARING_SECRET.encode() in (tmp_path / "sums.sqlite").read_bytes()
    store.forget("spring", 3)
    assert store.find("spring", 3).exposures == site.state.exposures
    store.close()
    assert SHARING_SECRET.encode() not in (tmp_path / "sums.sqlite").read_bytes()


@each_mode
def test_server_does_not_replay_a_removed_mode(mode):
    stored = SimpleNamespace(descriptor=session(TEN, mode=mode).to_bytes())
    sessions = SecAggSessions(SimpleNamespace(newest=lambda work: stored), None, None)
    assert sessions.find(Work("spring", 3, Phase.TRAIN)) is None


def test_server_divides_by_a_weight_in_the_last_word():
    stored = session(TEN, num_coordinates=2, weighted=True, fixed_point=None)
    rows = [(site, np.array([3072, -6144, 3], "<i4").view("<u4")) for site in TEN.ids]
    assert unmask_sum(stored, RecoveredMasks(TEN.ids, (), (), ()), rows).mean_D().tolist() == [1, -2]
