"""Secure aggregation in groups leaks no secret or update in printed output, or on the wire before unmasking."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from foedus.extensions.frozen_modes.server.groups import recover_group_masks
from foedus.privacy.secagg.client.state import SiteState
from foedus.privacy.secagg.crypto.keys import derive_pairwise_seed, derive_self_seed, load_private_key
from foedus.privacy.secagg.crypto.signing import Kind
from foedus.privacy.secagg.protocol.messages import Keys
from masked_sessions import federation
from secure_groups import Groups, groups, loose, relaxed

MADE = federation(20)


def secrets_of(state: SiteState) -> Iterator[bytes]:
    for secret in (state.seal_key, state.mask_key, state.seed, state.rounding):
        yield secret.reveal_bytes()
    for item in state.held:
        yield item.seed_share.reveal_bytes()
        yield item.mask_share.reveal_bytes()
    if not state.mask_key:
        return
    sid = state.descriptor.sid
    yield derive_self_seed(sid, state.seed, state.site).reveal_bytes()
    for message in state.keys:
        if message.sender != state.site:
            public = Keys.from_bytes(message.body).mask_key
            yield derive_pairwise_seed(
                sid, load_private_key(state.mask_key), public, state.site, message.sender
            ).reveal_bytes()


@pytest.fixture(scope="module")
def seen() -> tuple[Groups, set[bytes], list[Any]]:
    """A run in which one site of a group drops out and another group is lost; all its secrets; all that prints."""
    run = groups(MADE, loose(MADE, 5, num_coordinates=600, min_survivors=4), allowed=relaxed())
    found: set[bytes] = set()
    shown: list[Any] = []

    def look() -> None:
        for site in run.sites.values():
            found.update(secrets_of(site.state))
            shown.extend(map(repr, (site.state, site.stored, site.refusal)))
        shown.append(repr(run.collection))

    run.offer()
    look()
    run.send()
    look()
    run.send()
    look()
    run.mask(absent={run.members(0)[0], *run.members(1)[:2]})
    look()
    run.send()
    look()
    run.send()
    look()
    openings = recover_group_masks(run.collection)
    for opening in openings.opened.values():
        found.update(seed.reveal_bytes() for seed in (*opening.plus, *opening.minus))
    shown.append(repr((openings, run.require_exact())))
    assert set(openings.lost) == {1}
    return run, found - {b""}, shown


def test_nothing_that_prints_shows_a_secret(seen: tuple[Groups, set[bytes], list[Any]]) -> None:
    _, secrets, shown = seen
    assert len(secrets) == 20 * (4 + 2 * 5 + 1) + 4 * 10  # of each its own, the shares it holds; of each pair a mask
    text = "".join(shown)
    assert "Secret" in text
    for secret in secrets:
        for form in (repr(secret)[2:-1], secret.hex(), str(int.from_bytes(secret, "big")), str(list(secret))[1:-1]):
            assert form not in text


def test_up_to_the_reveal_no_secret_is_on_the_wire(seen: tuple[Groups, set[bytes], list[Any]]) -> None:
    run, secrets, _ = seen
    sent = [message for site in run.sites.values() for message in site.sent]
    before = b"".join(message for message in sent if message[0] != Kind.UNMASK)
    assert not [secret for secret in secrets if secret in before]
    assert len([message for message in sent if message[0] == Kind.UNMASK]) == 4 + 5 + 5


def test_a_site_that_dropped_out_shows_one_secret_and_not_the_other(
    seen: tuple[Groups, set[bytes], list[Any]],
) -> None:
    run, _, _ = seen
    for group in run.collection.left.values():
        for unmask in group.unmask.values():
            for item in unmask.shares:
                assert item.owner in group.descriptor.participants
                assert (item.owner in group.masked) == (item.which.name == "SEED")


def test_no_update_shows(seen: tuple[Groups, set[bytes], list[Any]]) -> None:
    run, _, shown = seen
    text = "".join(shown)
    for site, row in run.rows.items():
        assert repr(float(run.updates[site][0]))[:8] not in text
        assert run.plain[site][:8].tobytes() not in row.tobytes()
