"""Shared helpers for tests of pairwise masking with a malicious server."""

from __future__ import annotations

from typing import Any

from foedus.privacy.secagg.client.state import Stage
from foedus.privacy.secagg.parameters.descriptor import SessionDescriptor
from foedus.privacy.secagg.server.state_machine import MaskingPhase
from masked_sessions import Server, Site, federation, server, session

TEN = federation(10)


def up_to(phase: MaskingPhase, made: Any = TEN, described: SessionDescriptor | None = None, **settings: Any) -> Server:
    """An honest run that has reached a phase."""
    run = server(made, described or session(made, num_coordinates=20), **settings)
    run.offer()
    if phase >= MaskingPhase.SHARES:
        run.send()
    if phase >= MaskingPhase.MASKED:
        run.send()
    if phase >= MaskingPhase.ACKS:
        run.mask()
        run.send()
    if phase >= MaskingPhase.UNMASK:
        run.send()
    return run


def requires(site: Site, message: bytes, code: str, *, ended: bool = True) -> None:
    """The message is refused under that code, nothing is sent, and no secret is left if that ends the session."""
    before, stage = len(site.sent), site.state.stage
    assert site.receive(message) is None
    assert site.refusal is not None
    assert site.refusal.code == code, site.refusal
    assert len(site.sent) == before
    state = site.state
    assert state.stage is (Stage.ENDED if ended else stage)
    if ended:
        own = (state.seal_key, state.mask_key, state.seed, state.rounding)
        assert not any((*own, state.held, state.answers))
