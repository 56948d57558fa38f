"""After SIGKILL during roster publication, signing again produces the same roster."""

from __future__ import annotations

import pytest
from foedus.errors import FoedusError
from foedus.privacy.secagg.crypto.roster import Roster
from foedus.protos.v1 import operations_pb2
from foedus.server.api.operator import ask
from kill_sweep import (
    Sweep,
)

pytestmark = [pytest.mark.faults, pytest.mark.slow]


def published(federation):
    reply = ask(federation.operator, lambda stub: stub.ShowRoster(operations_pb2.ShowRosterRequest()))
    return Roster.from_bytes(reply.signed) if reply.signed else None


@pytest.mark.parametrize("before", [True, False])
def test_killed_while_a_roster_is_published(new_trial, before):
    sweep = Sweep(new_trial(start=False))
    federation = sweep.fed
    homes = [federation.add_host(name) for name in ("a", "b")]
    sweep.kill_at("before publishing roster 1" if before else "publishing roster 1")
    with pytest.raises(FoedusError):
        federation.sign_roster()
    sweep.wait_for_kill()
    federation.start_server()
    kept = published(federation)
    assert (kept is None) is before
    assert federation.sign_roster() == 1
    roster = published(federation)
    assert kept in (None, roster)
    for home in homes:
        roster.verify(home.pinned_roster_key(), federation=federation.name, at_least=1)
        assert home.signer().public_key().public_bytes_raw() in roster.public_keys
    # The very bytes once more, as from an operator that heard no answer.
    again = operations_pb2.Roster(version=1, signed=roster.to_bytes())
    assert ask(federation.operator, lambda stub: stub.PublishRoster(again)) == again
    federation.add_host("c")
    assert federation.sign_roster() == 2
    assert len(published(federation).public_keys) == 3
    assert sweep.trial.events("roster_published") == 2
    inside = [path for path in (federation.folder / "server").rglob("*") if path.is_file()]
    secret = federation.roster_key.read_bytes()
    assert not any(secret in path.read_bytes() for path in inside)
