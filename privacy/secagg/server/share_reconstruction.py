"""From the last answers to the sum of the selected updates, and whether it is the sum of what was judged.

Shape suffixes: H holders who answered, G sums, L values of what was shared, D coordinates.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import isqrt

from ....errors import InvalidUpdate
from ...sharing.field import Integers
from ...sharing.sketches import MAX_SQUARED_NORM, is_consistent
from ...sharing.sums import decode_sums
from ..abort import AbortCode, abort
from ..crypto.keys import derive
from ..crypto.prg import Words, stream
from ..parameters.descriptor import Mode
from ..parameters.sketch import sketch_shift, sketch_update, update_norm_bound
from ..protocol.checks import require_enough
from .share_phases import SharingServer
from .unmasking import RecoveredMasks, UnmaskedSum, recover_masks, unmask_sum


def recover_selected_masks(collection: SharingServer) -> RecoveredMasks:
    """The masks that are left in the sum of the selected updates; as ``open_sum``, with the same exceptions."""
    return recover_masks(collection.masks)


def unmask_selected(
    collection: SharingServer, opening: RecoveredMasks, rows: Iterable[tuple[bytes, Words]]
) -> UnmaskedSum:
    """The sum of the selected updates, exactly, once it is certain that they are the ones whose sketches were judged.

    Args:
        collection: in its last phase.
        opening: from ``open_selected``.
        rows: each selected site's words, once, in any order; read one at a time.

    Raises:
        SecureSumFailed: "too-few" answers; "undecodable": too many holders lie; "sketch-mismatch": a selected site has
            masked another update than it has had judged. The round is spent; which of them it was, nobody can tell.
            As ``add_up`` besides.
    """
    (sketched_L,), liars = _sums_of_vectors(collection, isqrt(MAX_SQUARED_NORM))
    found = unmask_sum(collection.descriptor, opening, rows)
    session, count = collection.descriptor, len(opening.survivors)
    words_D = found.sum_D.view(session.ring.unsigned)
    if not is_consistent(sketch_update(session, collection.view, words_D), sketched_L, sketch_shift(session), count):
        raise _mismatch(count)
    return UnmaskedSum(
        found.sum_D[: session.num_coordinates],
        found.total_weight,
        found.scale,
        found.survivors,
        tuple(sorted({*found.faulty, *liars})),
    )


def reconstruct_sums(collection: SharingServer) -> tuple[UnmaskedSum, ...]:
    """The weighted sum of the selected updates, exactly, in a session of shares: ``sum_D`` is int64.

    Where they are summed in groups, that of each group, in their order; else the one.

    Args:
        collection: in its last phase.

    Raises:
        SecureSumFailed: "too-few" answers; "undecodable": too many holders lie. The round is spent.
    """
    session = collection.descriptor
    sums_GD, liars = _sums_of_vectors(collection, update_norm_bound(session))
    return tuple(
        UnmaskedSum(sum_D[: session.num_coordinates], total, session.scale, group, tuple(sorted(liars)))
        for group, total, sum_D in zip(collection.groups, _weights_of_groups(collection), sums_GD, strict=True)
    )


def _weights_of_groups(collection: SharingServer) -> list[int]:
    return [sum(collection.weights[site] for site in group) for group in collection.groups]


def _sums_of_vectors(collection: SharingServer, bound: int) -> tuple[Integers, list[bytes]]:
    """The weighted sums of what each group has shared, none longer than ``bound``; and who answered falsely."""
    session, judged = collection.descriptor, collection.candidates
    if judged is None:
        raise ValueError("nothing was selected yet")
    dealing = collection.dealing
    holders = [holder for holder in judged.holders if holder in collection.sums]
    require_enough(len(holders), judged.packing.answers_needed, "sites have answered for the sum")
    count = len(collection.selected)
    try:
        found = decode_sums(
            judged.packing,
            dealing.length,
            [total * bound for total in _weights_of_groups(collection)],
            dealing.indices(holders),
            [collection.sums[holder] for holder in holders],
            stream(derive(session.sid, collection.secret, "server/sums")),
        )
    except InvalidUpdate as error:
        if session.mode is Mode.SHARES:  # of updates that were proved short; so the answers were forged together
            raise abort(AbortCode.UNDECODABLE, str(error)) from None
        raise _mismatch(count) from None
    if found is None:
        raise abort(
            AbortCode.UNDECODABLE, f"more than {judged.packing.max_faulty} sites have answered falsely for the sum"
        )
    return found.sums_GD, [dealing.members[place] for place in found.faulty]


def _mismatch(count: int) -> Exception:
    reason = f"the sum of {count} updates is not that of the sketches that were judged; the round is lost"
    return abort(AbortCode.SKETCH_MISMATCH, reason)
