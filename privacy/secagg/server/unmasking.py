"""Unmasking: reconstruct secrets from the revealed shares, and remove the remaining masks from the sum.

Each site (dealer) has Shamir-shared its secrets among holders. Survivors are the sites whose masked update arrived.
Shape suffixes: D coordinates.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from hmac import compare_digest
from typing import Any

import numpy as np
import numpy.typing as npt

from ...secrets import Secret
from ..abort import AbortCode, abort
from ..crypto.keys import commit_to_seed, derive_pairwise_seed, derive_self_seed, load_private_key, public_key
from ..crypto.prg import Words
from ..crypto.reconstruction import can_blame_dealer, recover
from ..parameters.descriptor import SessionDescriptor
from ..parameters.narrow_words import Ranges
from ..protocol.messages import Keys
from ..protocol.vectors import Trailer, add_vector, apply_session_masks, decode_vector
from .state_machine import MaskingServer


@dataclass(frozen=True, slots=True)
class RecoveredMasks:
    """Masks that do not cancel in the sum of the masked updates.

    Attributes:
        survivors: the sites in the sum, sorted.
        plus, minus: seeds of the masks that the survivors added and subtracted.
        faulty: holders proven to have revealed a wrong share.
        ranges: the agreed ranges, if the updates are in narrow words.
    """

    survivors: tuple[bytes, ...]
    plus: tuple[Secret, ...]
    minus: tuple[Secret, ...]
    faulty: tuple[bytes, ...]
    ranges: Ranges = ()


@dataclass(frozen=True, slots=True, eq=False)
class UnmaskedSum:
    """Result of a secure aggregation session.

    Attributes:
        sum_D: the signed sum of the quantised updates (int16 to int64; float64 in wider rings and with ``ranges``).
        total_weight: the sum of the weights, or the number of survivors in an unweighted session.
        scale: quantisation steps per unit.
        survivors: the sites in the sum, sorted.
        faulty: holders that revealed a wrong share.
        trailer: flags and buffers, if the session has a fixed-point format.
        ranges: the agreed ranges, if the updates were in narrow words.
    """

    sum_D: npt.NDArray[Any]
    total_weight: int
    scale: float
    survivors: tuple[bytes, ...]
    faulty: tuple[bytes, ...]
    trailer: Trailer | None = None
    ranges: Ranges = ()

    def mean_D(self) -> npt.NDArray[np.float32]:  # noqa: N802 (it carries its shape)
        """Return the weighted mean of the updates."""
        return (self.sum_D / (self.scale * self.total_weight)).astype(np.float32)


def recover_masks(collection: MaskingServer) -> RecoveredMasks:
    """Recover the seed of every survivor and the mask key of every dealer that dropped out.

    Raises:
        SecureSumFailed: "bad-dealer" if a dealer's shares definitively fail to match its commitment or public key. The
            dealer is blamed only if colluding holders cannot be the cause. "too-few" if a dealer has too few shares,
            or if they do not match but outstanding shares could still correct them.
    """
    sid = collection.descriptor.sid
    bodies = {site: Keys.from_bytes(message.body) for site, message in collection.keys.items()}
    survivors, revealed = set(collection.masked), _group_shares(collection)
    plus: list[Secret] = []
    minus: list[Secret] = []
    faulty: set[bytes] = set()
    for owner in sorted(collection.shares):
        partners = [site for site in collection.graph.neighbours(owner) if site in survivors]
        if owner in survivors:
            seed = _recover_secret(collection, owner, bodies[owner], revealed[owner], faulty)
            plus.append(derive_self_seed(sid, seed, owner))
        elif partners:
            key = load_private_key(_recover_secret(collection, owner, bodies[owner], revealed[owner], faulty))
            for partner in partners:
                mask = derive_pairwise_seed(sid, key, bodies[partner].mask_key, owner, partner)
                (plus if partner < owner else minus).append(mask)
    return RecoveredMasks(tuple(sorted(survivors)), tuple(plus), tuple(minus), tuple(sorted(faulty)), collection.ranges)


def _group_shares(collection: MaskingServer) -> dict[bytes, dict[bytes, Secret]]:
    """Group the revealed shares by dealer, then by holder."""
    found: dict[bytes, dict[bytes, Secret]] = {dealer: {} for dealer in collection.shares}
    for holder, unmask in collection.unmask.items():
        for item in unmask.shares:
            found[item.owner][holder] = item.share
    return found


def _recover_secret(
    collection: MaskingServer, owner: bytes, keys: Keys, shares: Mapping[bytes, Secret], faulty: set[bytes]
) -> Secret:
    sid, holders = collection.descriptor.sid, collection.graph.holders(owner)
    by_point = {x: shares[holder] for x, holder in enumerate(holders, 1) if holder in shares}
    if len(by_point) < collection.threshold:
        reason = (
            f"{len(by_point)} shares of site {owner.hex()} were revealed for unmasking, expected at least "
            f"{collection.threshold}"
        )
        raise abort(AbortCode.TOO_FEW, reason)

    def is_right(secret: Secret) -> bool:
        if owner in collection.masked:
            return compare_digest(commit_to_seed(sid, owner, secret), keys.commitment)
        return compare_digest(public_key(secret), keys.mask_key)

    distrusted = frozenset(x for x, holder in enumerate(holders, 1) if holder in faulty)
    colluders = collection.descriptor.colluders
    # X25519 ignores five bits of a private key, so several mask keys pass is_right. The secret then does not fix a
    # point of the polynomial, and blaming a holder takes one more consistent share.
    margin = colluders if owner in collection.masked else colluders + 1
    found = recover(by_point, collection.threshold, is_right, colluders=margin, distrusted=distrusted)
    if found is None:
        reason = f"the shares of site {owner.hex()} do not reconstruct the masking secret that it committed to"
        if can_blame_dealer(len(by_point), collection.threshold, colluders):
            raise abort(AbortCode.BAD_DEALER, reason, [owner])
        if awaited := collection.waiting.intersection(holders) - collection.complaints.get(owner, set()):
            raise abort(AbortCode.TOO_FEW, f"{reason}; {len(awaited)} more may be revealed")
        raise abort(AbortCode.BAD_DEALER, reason)
    secret, wrong = found
    faulty |= {holders[x - 1] for x in wrong}
    return secret


def unmask_sum(session: SessionDescriptor, opening: RecoveredMasks, rows: Iterable[tuple[bytes, Words]]) -> UnmaskedSum:
    """Add the survivors' masked vectors and remove the masks. The sum is exact.

    Args:
        rows: each survivor's id and masked vector, once, in any order. They are read one at a time.

    Raises:
        SecureSumFailed: "bad-list": the rows are not those of the survivors.
    """
    total_D = np.zeros(session.count_words(opening.ranges), session.ring.unsigned)
    seen = []
    for site, words_D in rows:
        if words_D.dtype != total_D.dtype or words_D.shape != total_D.shape:
            raise abort(
                AbortCode.BAD_LIST,
                f"a masked update has the wrong type or size: {words_D.dtype} of shape {words_D.shape}",
                [site],
            )
        add_vector(session, total_D, words_D, opening.ranges)
        seen.append(site)
    if sorted(seen) != list(opening.survivors):
        raise abort(
            AbortCode.BAD_LIST,
            f"the {len(seen)} masked updates to unmask are not exactly those that the sites confirmed",
        )
    apply_session_masks(session, total_D, add=opening.minus, subtract=opening.plus, ranges=opening.ranges)
    if session.fixed_point is not None:
        sum_D, trailer = decode_vector(session, total_D, opening.ranges)
        weight = trailer.total_weight if session.weighted else len(seen)
        return UnmaskedSum(sum_D, weight, session.scale, opening.survivors, opening.faulty, trailer, opening.ranges)
    sum_D = total_D.view(session.ring.signed)
    weight = int(sum_D[-1]) if session.weighted else len(seen)  # a stored session may have it as its last word
    return UnmaskedSum(sum_D[: len(sum_D) - session.weighted], weight, session.scale, opening.survivors, opening.faulty)
