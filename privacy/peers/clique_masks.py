"""Pairwise masking within a gossip clique, so that its sites learn only the mean of their models.

Each pair of members agrees on a mask that one adds and the other subtracts, so the masks cancel in the sum. An
incomplete set of masked vectors reveals nothing. If all other members collude, they can recover the last one's model.

Shape suffixes: D model values, W = D + 1 integers of a masked vector.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

import numpy as np
import numpy.typing as npt

from ...errors import InvalidUpdate
from ..secagg.crypto.encoding import encode_list
from ..secagg.crypto.keys import derive, derive_pairwise_seed, load_private_key
from ..secagg.crypto.prg import Ring, Words, apply_masks
from ..secagg.crypto.quantise import l2_norm, quantise
from ..secrets import Secret
from .envelopes import ExchangeId
from .records import PeerRecord

MIN_CLIQUE_SIZE = 3  # with two, each would learn the other's model

_LABEL: Final = b"foedus/peers/v1/clique\0"
_SCALE, _MAX_NORM = 2.0**30, 2.0**20  # exact in float64; a sum of 8192 models fits in 64 bits


@dataclass(frozen=True, slots=True, eq=False)
class CliqueMasks:
    """One site's masks for one exchange. Never mask two models with them, as that reveals their difference.

    Attributes:
        members: Sites whose models are in the sum.
    """

    members: frozenset[str]
    _rounding_seed: Secret = field(repr=False)
    _plus: tuple[Secret, ...] = field(repr=False)
    _minus: tuple[Secret, ...] = field(repr=False)

    def mask(self, values_D: npt.NDArray[np.float32]) -> Words:
        """Quantise and mask a model. The same model always gives the same vector.

        Values are rounded stochastically, without bias, to multiples of 2^-30. The last element counts the models.

        Raises:
            InvalidUpdate: A value is not finite, the norm exceeds 2^20, or this site is not a member.
        """
        if not self._plus and not self._minus:
            raise InvalidUpdate(
                "this site is not in the gossip clique that is being averaged, so it has no mask for its model"
            )
        norm = l2_norm(values_D)
        if norm > _MAX_NORM:
            raise InvalidUpdate(f"the model's norm is {norm:.3g}, above the limit for masking ({_MAX_NORM:.0f})")
        words_D = quantise(values_D, scale=_SCALE, clip_norm=_MAX_NORM, ring=Ring.W64, seed=self._rounding_seed)
        words_W = np.concatenate([words_D, np.ones(1, words_D.dtype)])
        apply_masks(words_W, add=self._plus, subtract=self._minus)
        return words_W

    def unmask_mean(self, rows: Iterable[Words]) -> npt.NDArray[np.float32] | None:
        """Return the mean model, bit-identical at every site, or None if the masks do not cancel.

        ``rows`` holds every member's masked vector, including this site's, in any order and all of equal length.
        """
        first_W, *others = rows
        total_W = first_W.copy()
        for words_W in others:
            np.add(total_W, words_W, out=total_W)
        sum_W = total_W.view(Ring.W64.signed)
        if sum_W[-1] != len(self.members):
            return None
        return (sum_W[:-1] / (_SCALE * len(self.members))).astype(np.float32)


def derive_clique_masks(
    exchange: ExchangeId, me: PeerRecord, private: Secret, members: Iterable[PeerRecord]
) -> CliqueMasks | None:
    """Derive this site's masks for an exchange. A site that is not a member can only unmask the mean.

    Args:
        exchange: The exchange. Every attempt gets new masks.
        me: This site's peer record.
        private: X25519 private key for the exchange key in that record.
        members: Records of the sites whose models are summed, already verified against the roster.

    Returns:
        None if masking would be unsafe: there are fewer than three members, or two share a signing key.

    Raises:
        SecureSumFailed: With code "bad-key", if a member's exchange key is invalid.
    """
    peers = sorted(members, key=lambda peer: peer.id)
    if len({peer.id for peer in peers}) < max(MIN_CLIQUE_SIZE, len(peers)):
        return None
    session = hashlib.sha256(_LABEL + exchange.to_bytes() + encode_list(peer.id + peer.exchange_key for peer in peers))
    sid, key = session.digest(), load_private_key(private)
    others = [peer for peer in peers if peer.id != me.id] if me in peers else []
    seeds = {peer.id: derive_pairwise_seed(sid, key, peer.exchange_key, me.id, peer.id) for peer in others}
    return CliqueMasks(
        frozenset(peer.site for peer in peers),
        derive(sid, private, "rounding"),
        tuple(seed for other, seed in seeds.items() if me.id < other),
        tuple(seed for other, seed in seeds.items() if me.id > other),
    )
