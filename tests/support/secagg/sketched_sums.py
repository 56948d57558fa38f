"""Sessions in ``sketch`` mode between real sites and an honest server. Tests can intervene between phases."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import Any
from unittest.mock import patch

import numpy as np
import numpy.typing as npt
from by_definition import uniform
from foedus.aggregators.geometry import Geometry
from foedus.aggregators.protocols import DistanceRule
from foedus.aggregators.rules.krum import MultiKrum
from foedus.extensions.frozen_modes.client import sketching
from foedus.extensions.frozen_modes.client.sketching import share_sketch
from foedus.extensions.frozen_modes.parameters.share_thresholds import Tolerances, answers_needed
from foedus.extensions.frozen_modes.server.share_phases import SelectionRule, SharingServer
from foedus.extensions.frozen_modes.server.share_reconstruction import recover_selected_masks, unmask_selected
from foedus.extensions.frozen_modes.server.share_verification import Candidates
from foedus.privacy.secagg.abort import Rejection
from foedus.privacy.secagg.client import masking
from foedus.privacy.secagg.client.masking import encode_input
from foedus.privacy.secagg.client.policy import SumPolicy
from foedus.privacy.secagg.client.state import Stage, serialise_state
from foedus.privacy.secagg.crypto.prg import Words
from foedus.privacy.secagg.parameters.descriptor import Mode, SessionDescriptor
from foedus.privacy.secagg.server.state_machine import MaskingPhase
from foedus.privacy.secagg.server.unmasking import UnmaskedSum
from foedus.privacy.secrets import Secret
from masked_sessions import Federation, Site, Talk, session

SECRET = Secret(b"server's randomness, 32 bytes of.")
POLICY = SumPolicy(modes=frozenset({Mode.SKETCH}))

# The messages before which a site may vanish, in the order of a session.
PHASES = (
    *(MaskingPhase.KEYS, MaskingPhase.SHARES, MaskingPhase.MASKED, MaskingPhase.DEALS),
    *(MaskingPhase.AGREEMENTS, MaskingPhase.PRODUCTS, MaskingPhase.ACKS, MaskingPhase.SUMS),
)

PROVED_PHASES = (*PHASES[:5], MaskingPhase.CONFIRMATIONS, *PHASES[5:])


def usual_reserves(num_sites: int) -> Tolerances:
    """For tests: a fifth may collude, up to a fourth may lie, and what is left may vanish, one site at least.

    (T, D, E) is (2, 1, 2) for 10 sites, (4, 1, 5) for 20 and (10, 5, 12) for 50.
    """
    colluding = max(1, -(-num_sites // 5))
    lying = max(0, min(num_sites // 4, (num_sites - 2 * colluding - 2) // 2))
    return Tolerances(colluding, max(0, num_sites - answers_needed(colluding, lying)), lying)


def sketched(made: Federation, **changes: Any) -> SessionDescriptor:
    """A session of everybody, with the usual reserves and as many attackers as may lie."""
    reserves = usual_reserves(len(made.keys))
    fields: dict[str, Any] = {
        "mode": Mode.SKETCH,
        "rule": "multi-krum",
        "packing": 1,
        "privacy_threshold": reserves.privacy_threshold,
        "wrong_holders": reserves.wrong_holders,
        "dropouts": reserves.dropouts,
        "byzantine": min(reserves.wrong_holders, (len(made.keys) - 3) // 2),
        "num_coordinates": 300,
        "clip_norm": 40.0,
        "scale": 4096.0,
    }
    return session(made, **(fields | changes))


def choosing(rule: DistanceRule, f: int) -> SelectionRule:
    """What a rule selects; it expects as many fewer liars as are found already."""

    def choose(judged: Candidates) -> list[bytes]:
        able = replace(rule, f=max(0, f - judged.num_faulty))  # type: ignore[type-var]
        selected = able.judge(Geometry(judged.squared_PP), uniform(len(judged.sites))).selected
        return [judged.sites[place] for place in selected]

    return choose


def benign(described: SessionDescriptor, seed: int = 0) -> dict[bytes, npt.NDArray[np.float32]]:
    """Updates that agree in part, each with a spread of its own; of norms about 30."""
    random, n, d = np.random.default_rng(seed), described.num_sites, described.num_coordinates
    spread = random.permutation(np.linspace(0.4, 1.0, n))
    rows = 0.7 * random.normal(size=d) + spread[:, None] * random.normal(size=(n, d))
    return {
        site: (row * (30 / np.sqrt(d))).astype(np.float32)
        for site, row in zip(described.participants, rows, strict=True)
    }


def sketch(site: Site, update_D: npt.NDArray[np.float32]) -> bytes | None:
    step = share_sketch(site.state, update_D, site.member)
    site.stored, site.refusal = serialise_state(step.state), step.refusal
    if step.reply is not None:
        site.sent.append(step.reply)
    return step.reply


@dataclass
class SketchServer(Talk):
    """An honest server with its sites."""

    described: SessionDescriptor
    sites: dict[bytes, Site]
    collection: SharingServer
    updates: dict[bytes, npt.NDArray[np.float32]]
    rows: dict[bytes, Words] = field(default_factory=dict)
    plain: dict[bytes, Words] = field(default_factory=dict)
    refusals: list[Rejection] = field(default_factory=list)
    lied: dict[tuple[bytes, MaskingPhase], bytes] = field(default_factory=dict)
    outbox: Mapping[bytes, bytes] = field(default_factory=dict)

    def mask(self, absent: Collection[bytes] = ()) -> None:
        for site in self.collection.masks.shares:
            if site not in absent:
                self.upload(self.sites[site])

    def upload(self, site: Site) -> None:
        rounding = site.state.rounding
        reply = site.mask(self.updates[site.id])
        assert reply is not None
        assert site.words is not None
        digest = hashlib.sha256(site.words.data).digest()
        refusal = self.collection.receive(reply, words_digest=digest, num_bytes=site.words.nbytes)
        assert refusal is None
        self.rows[site.id] = site.words
        self.plain[site.id] = encode_input(self.described, self.updates[site.id], rounding)

    def deal(self, absent: Collection[bytes] = ()) -> None:
        """Whoever knows the survivors shares its sketch."""
        for site in self.sites.values():
            if site.id not in absent and site.stored is not None and site.state.stage is Stage.SETTLED:
                self.take(sketch(site, self.updates[site.id]))

    def upload_words(self, site: Site, words_D: Words) -> None:
        """An attacker masks whatever it likes."""
        with patch.object(masking, "encode_input", lambda *_, **__: words_D.copy()):
            self.upload(site)
        self.plain[site.id] = words_D

    def deal_words(self, site: Site, words_D: Words) -> None:
        """An attacker shares the sketch of whatever it likes."""
        sharing = replace(site.state.sharing, update_digest=masking.hash_input(words_D))
        site.stored = serialise_state(replace(site.state, sharing=sharing))
        with patch.object(sketching, "encode_input", lambda *_: words_D.copy()):
            self.take(sketch(site, self.updates[site.id]))

    def attack(self, masked: Mapping[bytes, Words], shared: Mapping[bytes, Words] | None = None) -> None:
        """Up to the deals, with attackers who mask these words, and share the sketch of those, or of the same."""
        self.to(MaskingPhase.SHARES)
        self.send()
        for site in self.sites.values():
            if site.id in masked:
                self.upload_words(site, masked[site.id])
            else:
                self.upload(site)
        self.send()
        for site in masked:
            self.deal_words(self.sites[site], (shared or masked)[site])
        self.deal()

    def to(self, phase: MaskingPhase, leaves: Mapping[bytes, MaskingPhase] | None = None) -> None:
        """On to a phase, its messages sent; ``leaves`` names the phase from whose message on a site is gone."""
        leaves = leaves or {}

        phases = PROVED_PHASES if self.described.strict else PHASES

        def gone(at: MaskingPhase) -> set[bytes]:
            return {site for site, last in leaves.items() if phases.index(last) <= phases.index(at)}

        steps = {
            MaskingPhase.KEYS: lambda: self.offer(gone(MaskingPhase.KEYS)),
            MaskingPhase.SHARES: lambda: self.send(gone(MaskingPhase.SHARES)),
            MaskingPhase.MASKED: lambda: (self.send(gone(MaskingPhase.SHARES)), self.mask(gone(MaskingPhase.MASKED))),
            MaskingPhase.DEALS: lambda: (self.send(gone(MaskingPhase.MASKED)), self.deal(gone(MaskingPhase.DEALS))),
        }
        started = bool(self.collection.masks.keys)
        first = phases.index(self.collection.phase) + 1 if started else 0
        for at in phases[first : phases.index(phase) + 1]:
            steps.get(at, lambda at=at: self.send(gone(at)))()

    def run(self, leaves: Mapping[bytes, MaskingPhase] | None = None) -> None:
        """A whole session."""
        self.to(MaskingPhase.SUMS, leaves)

    def result(self) -> UnmaskedSum:
        collection = self.collection
        rows = ((site, self.rows[site]) for site in collection.selected)
        return unmask_selected(collection, recover_selected_masks(collection), rows)

    def require_exact(self) -> UnmaskedSum:
        """The sum of the selected is that of their whole numbers, bit for bit."""
        found, selected = self.result(), self.collection.selected
        expected = sum(self.plain[site].view("<i4").astype(object) for site in selected)
        assert np.array_equal(found.sum_D.astype(object), expected[: self.described.num_coordinates])
        assert found.survivors == selected
        assert found.total_weight == len(selected)
        return found


def sketch_server(
    made: Federation,
    described: SessionDescriptor,
    *,
    choose: SelectionRule | None = None,
    policy: SumPolicy = POLICY,
    sites: list[Site] | None = None,
    updates: dict[bytes, npt.NDArray[np.float32]] | None = None,
) -> SketchServer:
    f = described.byzantine
    collection = SharingServer(described, made.roster, SECRET, choose or choosing(MultiKrum(f), f))
    people = {site.id: site for site in (sites or made.sites(policy))}
    return SketchServer(described, people, collection, updates or benign(described))
