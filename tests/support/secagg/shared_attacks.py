"""Shared helpers for tests of attacks on the ``shares`` mode."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from foedus.extensions.frozen_modes.protocol.dealing import SharingScheme
from foedus.extensions.frozen_modes.sharing.field import Elements
from foedus.privacy.secagg.server.state_machine import MaskingPhase
from masked_sessions import federation
from shared_sums import ShareServer, next_session, share_server, shared

TEN = federation(10)
LIAR, OTHER, THIRD = TEN.ids[3], TEN.ids[7], TEN.ids[8]
COLLUDERS, HONEST = TEN.ids[:2], TEN.ids[2:]
Tamper = Callable[[SharingScheme, Elements], None]


def at(phase: MaskingPhase, **changes: Any) -> ShareServer:
    run = share_server(TEN, shared(TEN, **changes))
    run.to(phase)
    return run


def settled(**changes: Any) -> ShareServer:
    """A session whose members are settled, and nobody has dealt."""
    run = share_server(TEN, shared(TEN, **changes))
    run.offer()
    run.send()
    return run


def attempt(run: ShareServer, participants: tuple[bytes, ...] = TEN.ids, **changes: Any) -> ShareServer:
    threshold = run.described.share_threshold(len(participants))
    described = next_session(run.described, participants=participants, threshold=threshold, **changes)
    return share_server(TEN, described, sites=list(run.sites.values()), updates=run.updates)
