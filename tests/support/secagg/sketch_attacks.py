"""Shared helpers for tests of attacks on the ``sketch`` mode."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import numpy as np
import pytest
from by_definition import geometry
from foedus.errors import SecureSumFailed
from foedus.extensions.frozen_modes.client import sketching
from foedus.extensions.frozen_modes.parameters.sketch import sketch_shift, sketch_update
from foedus.extensions.frozen_modes.protocol.dealing import SharingScheme, deal_shares
from foedus.extensions.frozen_modes.sharing.field import Elements, Integers, Stream
from foedus.extensions.frozen_modes.sharing.sketches import round_sketch, squared_unit
from foedus.privacy.secagg.server.state_machine import MaskingPhase
from masked_sessions import Federation
from sketched_sums import SketchServer, sketch_server, sketched


def fails(act: Callable[[], Any], code: str) -> tuple[bytes, ...]:
    with pytest.raises(SecureSumFailed) as caught:
        act()
    assert caught.value.reason == code
    return caught.value.blamed


def estimates(run: SketchServer) -> np.ndarray:
    """The squared distances between the sketches of what the sites judged have masked."""
    judged, described = run.collection.candidates, run.described
    assert judged is not None
    sketches_NS = np.array(
        [
            round_sketch(sketch_update(described, run.collection.view, run.plain[site]), sketch_shift(described))
            for site in judged.sites
        ]
    )
    return np.asarray(geometry(sketches_NS).squared_PP * squared_unit(sketch_shift(described)))


def require_estimates(run: SketchServer) -> None:
    assert run.collection.candidates is not None
    np.testing.assert_allclose(run.collection.candidates.squared_PP, estimates(run), rtol=1e-12)


def dealing_badly(
    monkeypatch: pytest.MonkeyPatch, liars: Iterable[bytes], tamper: Callable[[SharingScheme, Elements], None]
) -> None:
    who = set(liars)

    def deals(dealing: SharingScheme, dealer: bytes, vector_L: Integers, draw: Stream) -> Elements:
        rows = deal_shares(dealing, dealer, vector_L, draw)
        if dealer in who:
            tamper(dealing, rows)
        return rows

    monkeypatch.setattr(sketching, "deal_shares", deals)


def masking_and_not(run: SketchServer) -> tuple[bytes, bytes]:
    """A mask dealer, and a dealer of a sketch only."""
    masking = run.collection.dealing.mask_dealers
    return masking[0], next(site for site in run.collection.survivors if site not in masking)


def ready(made: Federation, **changes: Any) -> SketchServer:
    """A session whose survivors are settled, so that it is known who deals masks."""
    run = sketch_server(made, sketched(made, **changes))
    run.to(MaskingPhase.MASKED)
    run.send()
    return run
