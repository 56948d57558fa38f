"""Patches that make real in-process sites corrupt secure aggregation with a real server."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import numpy as np
import pytest
from foedus.client_sdk.protection.session import steps as sum_steps
from foedus.client_sdk.storage.home import SiteHome
from foedus.extensions.frozen_modes.client import share_update, sketching
from foedus.extensions.frozen_modes.sharing.field import add
from foedus.extensions.frozen_modes.sharing.sketches import ROWS
from foedus.privacy.secagg.client.masking import encode_input, hash_input
from foedus.privacy.secagg.client.state import SiteState, Stage
from foedus.privacy.secagg.crypto.keys import generate_secret
from foedus.privacy.secagg.crypto.signing import site_id

POISON = -50.0


def id_of(home: SiteHome) -> bytes:
    """Under which a site takes part."""
    return site_id(home.signer().public_key().public_bytes_raw())


def masks_another_update_than_it_sketches(
    monkeypatch: pytest.MonkeyPatch, home: SiteHome, when: Callable[[SiteState], bool]
) -> None:
    """What a site masks, or shares, is poison; the sketch that it has judged is of the update that it has trained."""
    eve, mask, share_sketch, share = id_of(home), sum_steps.mask, sketching.share_sketch, share_update.share_update

    def shares(state, update_D, member):
        if member.site == eve and when(state):
            update_D = np.full_like(update_D, POISON)
        return share(state, update_D, member)

    def masks(state, update_D, member, **weight):
        if member.site == eve and when(state):
            update_D = np.full_like(update_D, POISON)
        return mask(state, update_D, member, **weight)

    def sketches(state, update_D, member):
        if member.site == eve and when(state):
            honest = hash_input(encode_input(state.descriptor, update_D, state.rounding))
            state = replace(state, sharing=replace(state.sharing, update_digest=honest))
        return share_sketch(state, update_D, member)

    monkeypatch.setattr(sum_steps, "mask", masks)
    monkeypatch.setattr(sketching, "share_sketch", sketches)
    monkeypatch.setattr(share_update, "share_update", shares)


def deals_shares_of_another_seed(
    monkeypatch: pytest.MonkeyPatch, home: SiteHome, when: Callable[[SiteState], bool]
) -> None:
    """A site's shares open, and belong together, but they are not of the seed that it has committed to."""
    eve, receive = id_of(home), sum_steps.receive

    def receives(state, message, member):
        if member.site != eve or state.stage is not Stage.KEYS_SENT or not when(state):
            return receive(state, message, member)
        step = receive(replace(state, seed=generate_secret()), message, member)
        return replace(step, state=replace(step.state, seed=state.seed))

    monkeypatch.setattr(sum_steps, "receive", receives)


def mask_dealers_spoil_the_first_attempt(monkeypatch: pytest.MonkeyPatch, count: int) -> set[bytes]:
    """So many sites deal masks of products that do not add up; who it is shows once they have."""
    spoilers: set[bytes] = set()
    deal = sketching.deal_shares

    def deals(dealing, dealer, vector_L, draw):
        rows = deal(dealing, dealer, vector_L, draw)
        chosen = dealing.mask_dealers[:count]
        if dealer in chosen and (not spoilers or spoilers < set(chosen)):
            spoilers.add(dealer)
            rows[:, ROWS + 1] = add(rows[:, ROWS + 1], np.ones(len(rows), np.uint64))
        return rows

    monkeypatch.setattr(sketching, "deal_shares", deals)
    return spoilers
