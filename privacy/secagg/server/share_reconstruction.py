"""From the last answers to the sum of the selected updates, and whether it is the sum of what was judged.

Shape suffixes: H holders who answered, G sums, L values of what was shared, D coordinates.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import isqrt

from ....errors import InvalidUpdate
from ...sharing.field import Integers
from ...sharing.sketches import PLAUSIBLE, agree
from ...sharing.sums import summed_read
from ..abort import AbortCode, abort
from ..crypto.keys import derive
from ..crypto.prg import Words, stream
from ..parameters.descriptor import Mode
from ..parameters.sketch import bound_of, shift_of, sketch_of
from ..protocol.checks import require_enough
from .share_phases import SharingCollection
from .unmasking import Opening, SecureSum, add_up, open_sum


def open_selected(collection: SharingCollection) -> Opening:
    """The masks that are left in the sum of the selected updates; as ``open_sum``, with the same exceptions."""
    return open_sum(collection.masks)


def add_up_selected(collection: SharingCollection, opening: Opening, rows: Iterable[tuple[bytes, Words]]) -> SecureSum:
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
    (sketched_L,), liars = _sums_of_vectors(collection, isqrt(PLAUSIBLE))
    found = add_up(collection.descriptor, opening, rows)
    session, count = collection.descriptor, len(opening.survivors)
    words_D = found.sum_D.view(session.ring.unsigned)
    if not agree(sketch_of(session, collection.view, words_D), sketched_L, shift_of(session), count):
        raise _mismatch(count)
    return SecureSum(
        found.sum_D[: session.num_coordinates],
        found.total_weight,
        found.scale,
        found.survivors,
        tuple(sorted({*found.liars, *liars})),
    )


def add_up_shares(collection: SharingCollection) -> tuple[SecureSum, ...]:
    """The weighted sum of the selected updates, exactly, in a session of shares: ``sum_D`` is int64.

    Where they are summed in groups, that of each group, in their order; else the one.

    Args:
        collection: in its last phase.

    Raises:
        SecureSumFailed: "too-few" answers; "undecodable": too many holders lie. The round is spent.
    """
    session = collection.descriptor
    sums_GD, liars = _sums_of_vectors(collection, bound_of(session))
    return tuple(
        SecureSum(sum_D[: session.num_coordinates], total, session.scale, group, tuple(sorted(liars)))
        for group, total, sum_D in zip(collection.groups, _weights_of_groups(collection), sums_GD, strict=True)
    )


def _weights_of_groups(collection: SharingCollection) -> list[int]:
    return [sum(collection.weights[site] for site in group) for group in collection.groups]


def _sums_of_vectors(collection: SharingCollection, bound: int) -> tuple[Integers, list[bytes]]:
    """The weighted sums of what each group has shared, none longer than ``bound``; and who answered falsely."""
    session, judged = collection.descriptor, collection.judged
    if judged is None:
        raise ValueError("nothing was selected yet")
    dealing = collection.dealing
    holders = [holder for holder in judged.holders if holder in collection.sums]
    require_enough(len(holders), judged.packing.answers_needed, "sites have answered for the sum")
    count = len(collection.selected)
    try:
        found = summed_read(
            judged.packing,
            dealing.length,
            [total * bound for total in _weights_of_groups(collection)],
            dealing.places(holders),
            [collection.sums[holder] for holder in holders],
            stream(derive(session.sid, collection.secret, "server/sums")),
        )
    except InvalidUpdate as error:
        if session.mode is Mode.SHARES:  # of updates that were proved short; so the answers were forged together
            raise abort(AbortCode.UNDECODABLE, str(error)) from None
        raise _mismatch(count) from None
    if found is None:
        raise abort(AbortCode.UNDECODABLE, f"more than {judged.packing.liars} sites have answered falsely for the sum")
    return found.sums_GD, [dealing.members[place] for place in found.liars]


def _mismatch(count: int) -> Exception:
    reason = f"the sum of {count} updates is not that of the sketches that were judged; the round is lost"
    return abort(AbortCode.SKETCH_MISMATCH, reason)
