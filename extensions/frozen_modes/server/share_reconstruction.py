"""Last step of robust secure aggregation: reconstruct and verify the sum of the updates that the rule selected.

A sketch is the random projection of an update that the rule scored. A holder is a site that holds secret shares.
Shape suffixes: G sums, L values of a shared vector, D coordinates.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import isqrt

from ....errors import InvalidUpdate
from ....privacy.secagg.abort import AbortCode, abort
from ....privacy.secagg.crypto.keys import derive
from ....privacy.secagg.crypto.prg import Words, stream
from ....privacy.secagg.parameters.descriptor import Mode
from ....privacy.secagg.protocol.checks import require_enough
from ....privacy.secagg.server.unmasking import RecoveredMasks, UnmaskedSum, recover_masks, unmask_sum
from ..parameters.sketch import sketch_shift, sketch_update, update_norm_bound
from ..sharing.field import Integers
from ..sharing.sketches import MAX_SQUARED_NORM, is_consistent
from ..sharing.sums import decode_sums
from .share_phases import SharingServer


def recover_selected_masks(collection: SharingServer) -> RecoveredMasks:
    """Recover the masks that remain in the sum of the selected updates; see ``recover_masks``."""
    return recover_masks(collection.masks)


def unmask_selected(
    collection: SharingServer, opening: RecoveredMasks, rows: Iterable[tuple[bytes, Words]]
) -> UnmaskedSum:
    """Unmask the exact sum of the selected updates, and verify it against the sum of their sketches.

    Args:
        rows: each selected site's masked vector, as in ``unmask_sum``.

    Raises:
        SecureSumFailed: "too-few" responses; "undecodable" (too many faulty holders); "sketch-mismatch" (a selected
            site, which cannot be identified, sketched another update than it masked); or see ``unmask_sum``. Shares
            have been revealed, so the round cannot be retried.
    """
    (sketched_L,), faulty = _decode_group_sums(collection, isqrt(MAX_SQUARED_NORM))
    result = unmask_sum(collection.descriptor, opening, rows)
    session, count = collection.descriptor, len(opening.survivors)
    words_D = result.sum_D.view(session.ring.unsigned)
    if not is_consistent(sketch_update(session, collection.view, words_D), sketched_L, sketch_shift(session), count):
        raise _mismatch_error(count)
    return UnmaskedSum(
        result.sum_D[: session.num_coordinates],
        result.total_weight,
        result.scale,
        result.survivors,
        tuple(sorted({*result.faulty, *faulty})),
    )


def reconstruct_sums(collection: SharingServer) -> tuple[UnmaskedSum, ...]:
    """Reconstruct the exact int64 weighted sum of each group of selected updates, in shares mode.

    Raises:
        SecureSumFailed: "too-few" responses, or "undecodable" (too many faulty holders). The round cannot be retried.
    """
    session = collection.descriptor
    sums_GD, faulty = _decode_group_sums(collection, update_norm_bound(session))
    return tuple(
        UnmaskedSum(sum_D[: session.num_coordinates], total, session.scale, group, tuple(sorted(faulty)))
        for group, total, sum_D in zip(collection.groups, _group_weights(collection), sums_GD, strict=True)
    )


def _group_weights(collection: SharingServer) -> list[int]:
    return [sum(collection.weights[site] for site in group) for group in collection.groups]


def _decode_group_sums(collection: SharingServer, bound: int) -> tuple[Integers, list[bytes]]:
    """Return each group's weighted sum of shared vectors of norm at most ``bound``, and the faulty holders."""
    session, candidates = collection.descriptor, collection.candidates
    if candidates is None:
        raise ValueError("cannot reconstruct the sum before the aggregation rule has selected the updates")
    scheme = collection.dealing
    holders = [holder for holder in candidates.holders if holder in collection.sums]
    require_enough(len(holders), candidates.packing.answers_needed, "sites have sent their secret shares of the sum")
    count = len(collection.selected)
    try:
        result = decode_sums(
            candidates.packing,
            scheme.length,
            [total * bound for total in _group_weights(collection)],
            scheme.indices(holders),
            [collection.sums[holder] for holder in holders],
            stream(derive(session.sid, collection.secret, "server/sums")),
        )
    except InvalidUpdate as error:
        if session.mode is Mode.SHARES:  # the norms were proved, so holders must have forged consistent responses
            raise abort(AbortCode.UNDECODABLE, str(error)) from None
        raise _mismatch_error(count) from None
    if result is None:
        raise abort(
            AbortCode.UNDECODABLE, f"more than {candidates.packing.max_faulty} sites sent wrong shares of the sum"
        )
    return result.sums_GD, [scheme.members[index] for index in result.faulty]


def _mismatch_error(count: int) -> Exception:
    reason = (
        f"the sum of {count} updates does not match their sketches (the random projections that the aggregation rule "
        "scored); the round is aborted"
    )
    return abort(AbortCode.SKETCH_MISMATCH, reason)
