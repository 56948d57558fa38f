"""Masks among sites that send one another their models: everybody learns the mean of all, and nobody a model.

Every two members agree on a mask, which one adds and the other subtracts; in the sum of all members' words nothing is
left of them. Whoever has the words of all but one of the members and knows those members' models knows the last one's:
so much must not be in one hand. The words say nothing to who lacks one of them.

Shape suffixes: D values of a model, W = D + 1 words.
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

MIN_CLIQUE_SIZE = 3  # of two, each would learn the other's model

_LABEL: Final = b"foedus/peers/v1/clique\0"
_SCALE, _LARGEST_NORM = 2.0**30, 2.0**20  # what a double holds whole; sums of 8192 such models fit


@dataclass(frozen=True, slots=True, eq=False)
class CliqueMasks:
    """One site's masks in one exchange.

    They hide one model and no second: who masks two under the same exchange gives away their difference.

    Attributes:
        members: the sites whose models are in the sum.
    """

    members: frozenset[str]
    _draw: Secret = field(repr=False)
    _plus: tuple[Secret, ...] = field(repr=False)
    _minus: tuple[Secret, ...] = field(repr=False)

    def mask(self, values_D: npt.NDArray[np.float32]) -> Words:
        """The model as masked words, the same again of the same model.

        Each value is rounded at random to a multiple of 2^-30, without bias. The last word counts the model.

        Raises:
            InvalidUpdate: a value is not finite, or the model's norm is above 2^20; or this site is not in the sum, so
                that there is no mask for it.
        """
        if not self._plus and not self._minus:
            raise InvalidUpdate("this site's model is not in the sum, and nothing would hide it")
        norm = l2_norm(values_D)
        if norm > _LARGEST_NORM:
            raise InvalidUpdate(f"the model's norm is {norm:.3g}, more than masks can hide ({_LARGEST_NORM:.0f})")
        words_W = quantise(values_D, scale=_SCALE, clip_norm=_LARGEST_NORM, ring=Ring.W64, seed=self._draw, weight=1)
        apply_masks(words_W, add=self._plus, subtract=self._minus)
        return words_W

    def unmask_mean(self, rows: Iterable[Words]) -> npt.NDArray[np.float32] | None:
        """The mean of the members' models, the same bytes for everybody; None if their masks do not cancel.

        Args:
            rows: the words of every member, one's own among them, all of one length, in any order.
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
    """What ``me`` needs to take part in the sum of an exchange, or to read it without being in it.

    Args:
        exchange: which; another attempt has other masks.
        me: this site's card.
        private: the X25519 key whose public half is on it.
        members: whose models are summed, by cards that have been held against the roster.

    Returns:
        None where there are fewer than three members, or one of them under two names: nothing would hide them.

    Raises:
        SecureSumFailed: "bad-key": one's key is none.
    """
    cards = sorted(members, key=lambda card: card.id)
    if len({card.id for card in cards}) < max(MIN_CLIQUE_SIZE, len(cards)):
        return None
    session = hashlib.sha256(_LABEL + exchange.to_bytes() + encode_list(card.id + card.exchange_key for card in cards))
    sid, key = session.digest(), load_private_key(private)
    others = [card for card in cards if card.id != me.id] if me in cards else []
    seeds = {card.id: derive_pairwise_seed(sid, key, card.exchange_key, me.id, card.id) for card in others}
    return CliqueMasks(
        frozenset(card.site for card in cards),
        derive(sid, private, "rounding"),
        tuple(seed for other, seed in seeds.items() if me.id < other),
        tuple(seed for other, seed in seeds.items() if me.id > other),
    )
