"""Sessions in ``shares`` mode between real sites and an honest server. Tests can intervene between phases."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import Any
from unittest.mock import patch

import numpy as np
import numpy.typing as npt
from foedus.aggregators.rules.bulyan import Bulyan
from foedus.aggregators.rules.krum import MultiKrum
from foedus.extensions.frozen_modes.client import share_update as sharing_updates
from foedus.extensions.frozen_modes.client.share_update import share_update
from foedus.extensions.frozen_modes.parameters.share_thresholds import Tolerances, max_packing
from foedus.extensions.frozen_modes.server.share_phases import SelectionRule, SharingServer
from foedus.extensions.frozen_modes.server.share_reconstruction import reconstruct_sums
from foedus.extensions.frozen_modes.sharing.field import Integers
from foedus.privacy.secagg.abort import Rejection
from foedus.privacy.secagg.client.masking import encode_input
from foedus.privacy.secagg.client.policy import SumPolicy
from foedus.privacy.secagg.client.state import Stage, serialise_state
from foedus.privacy.secagg.crypto.signing import SignedMessage
from foedus.privacy.secagg.parameters.descriptor import Mode, SessionDescriptor
from foedus.privacy.secagg.server.state_machine import MaskingPhase
from foedus.privacy.secagg.server.unmasking import UnmaskedSum
from masked_sessions import Federation, Site, Talk, session
from sketched_sums import SECRET, benign, choosing

POLICY = SumPolicy(modes=frozenset({Mode.SHARES}))
UNEQUAL = replace(POLICY, unequal_weights=True)  # for rules that weigh one update more than another
# For Bulyan: groups of those selected, as small as four sites where one colludes.
GROUPED = replace(
    POLICY,
    modes=frozenset({Mode.SHARES, Mode.GROUPS}),
    regrouping=True,
    min_sites=4,
    min_survivors=4,
    colluding_percent=5,
    colluding_percent_in_groups=5,
)

# The messages before which a site may vanish, in the order of a session.
PHASES = (
    *(MaskingPhase.KEYS, MaskingPhase.DEALS, MaskingPhase.AGREEMENTS, MaskingPhase.CONFIRMATIONS),
    *(MaskingPhase.PRODUCTS, MaskingPhase.ACKS, MaskingPhase.SUMS),
)


def shared(made: Federation, **changes: Any) -> SessionDescriptor:
    """A session of everybody, with the usual reserves, and all attackers and blocks that they leave room for."""
    n = len(made.keys)
    reserves = Tolerances(-(-n // 5), -(-n // 20), max(changes.get("byzantine", 0), n // 10))
    fields: dict[str, Any] = {
        "mode": Mode.SHARES,
        "rule": "multi-krum",
        "packing": max_packing(n, reserves),
        "privacy_threshold": reserves.privacy_threshold,
        "wrong_holders": reserves.wrong_holders,
        "dropouts": reserves.dropouts,
        "byzantine": reserves.wrong_holders,
        "strict": True,
        "num_coordinates": 257,  # no blinds, so that everything is known
        "clip_norm": 40.0,
        "scale": 4096.0,
    }
    return session(made, **(fields | changes))


def shared_in_groups(made: Federation, **changes: Any) -> SessionDescriptor:
    """A session for Bulyan among at least 16 sites, one of which lies and one colludes; groups of four."""
    fields = {"rule": "bulyan", "group_size": 4, "regroups": True, "colluders": 1, "byzantine": 1, "min_sites": 4}
    return shared(made, **(fields | changes))


@dataclass
class ShareServer(Talk):
    """An honest server with its sites."""

    described: SessionDescriptor
    sites: dict[bytes, Site]
    collection: SharingServer
    updates: dict[bytes, npt.NDArray[np.float32]]
    plain: dict[bytes, Integers] = field(default_factory=dict)
    refusals: list[Rejection] = field(default_factory=list)
    lied: dict[tuple[bytes, MaskingPhase], bytes] = field(default_factory=dict)
    outbox: Mapping[bytes, bytes] = field(default_factory=dict)

    def deal(self, absent: Collection[bytes] = ()) -> None:
        """Whoever knows the members shares its update."""
        for site in self.sites.values():
            if site.id not in absent and site.stored is not None and site.state.stage is Stage.SETTLED:
                words_D = encode_input(self.described, self.updates[site.id], site.state.rounding)
                self.plain[site.id] = words_D.view("<i4").astype(np.int64)
                self.take(deal(site, self.updates[site.id]))

    def deal_integers(self, site: Site, integers_D: Integers) -> None:
        """An attacker shares whatever it likes; zeros where that is not all."""
        integers_D = np.pad(integers_D, (0, self.described.num_words - len(integers_D)))
        self.plain[site.id] = integers_D
        with patch.object(sharing_updates, "encode_input", lambda *_: _Words(integers_D)):
            self.take(deal(site, self.updates[site.id]))

    def to(self, phase: MaskingPhase, leaves: Mapping[bytes, MaskingPhase] | None = None) -> None:
        """On to a phase, its messages sent; ``leaves`` names the phase from whose message on a site is gone."""
        leaves = leaves or {}

        def gone(at: MaskingPhase) -> set[bytes]:
            return {site for site, last in leaves.items() if PHASES.index(last) <= PHASES.index(at)}

        steps = {
            MaskingPhase.KEYS: lambda: self.offer(gone(MaskingPhase.KEYS)),
            MaskingPhase.DEALS: lambda: (self.send(gone(MaskingPhase.KEYS)), self.deal(gone(MaskingPhase.DEALS))),
        }
        started = bool(self.collection.masks.keys)
        first = PHASES.index(self.collection.phase) + 1 if started else 0
        for at in PHASES[first : PHASES.index(phase) + 1]:
            steps.get(at, lambda at=at: self.send(gone(at)))()

    def run(self, leaves: Mapping[bytes, MaskingPhase] | None = None) -> None:
        """A whole session."""
        self.to(MaskingPhase.SUMS, leaves)

    def gram(self, sites: Collection[bytes]) -> npt.NDArray[np.int64]:
        """The plain inner products."""
        rows_ND = np.array([self.plain[site] for site in sites])
        return np.asarray(rows_ND @ rows_ND.T)

    def require_exact(self) -> UnmaskedSum:
        """The sum is the weighted one of the sites' whole numbers, bit for bit."""
        (found,), weights = reconstruct_sums(self.collection), self.collection.weights
        expected_D = sum(weight * self.plain[site].astype(object) for site, weight in weights.items())
        assert np.array_equal(found.sum_D.astype(object), expected_D[: self.described.num_coordinates])
        assert found.survivors == tuple(sorted(weights))
        assert found.total_weight == sum(weights.values())
        return found


@dataclass
class _Words:
    """Integers that stand in the place of an update's words, though none such would fit into words."""

    integers_D: Integers

    def view(self, _dtype: object) -> Integers:
        return self.integers_D


def deal(site: Site, update_D: npt.NDArray[np.float32]) -> bytes | None:
    """A site's Deal message; its Masked message names that very one."""
    step = share_update(site.state, update_D, site.member)
    site.stored, site.refusal = serialise_state(step.state), step.refusal
    if step.reply is None or step.words is None:
        return None
    sent = step.words.tobytes()
    assert SignedMessage.from_bytes(step.reply).body == hashlib.sha256(sent).digest()
    site.sent.append(sent)
    return sent


def share_server(
    made: Federation,
    described: SessionDescriptor,
    *,
    choose: SelectionRule | None = None,
    policy: SumPolicy = POLICY,
    sites: list[Site] | None = None,
    updates: dict[bytes, npt.NDArray[np.float32]] | None = None,
) -> ShareServer:
    f = described.byzantine
    collection = SharingServer(described, made.roster, SECRET, choose or choosing(MultiKrum(f), f))
    people = {site.id: site for site in (sites or made.sites(policy))}
    return ShareServer(described, people, collection, updates or benign(described))


def grouped_server(made: Federation, described: SessionDescriptor) -> ShareServer:
    """A session in which Bulyan's first stage selects whose sums are opened in groups."""
    f = described.byzantine
    return share_server(made, described, choose=choosing(Bulyan(f), f), policy=GROUPED)


def next_session(described: SessionDescriptor, **changes: Any) -> SessionDescriptor:
    """The next attempt at the same round."""
    return replace(described, attempt=described.attempt + 1, **changes)
