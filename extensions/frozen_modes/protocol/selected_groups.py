"""Bulyan under secure aggregation: group the selected sites, so that its second stage sees only group sums.

The server makes the selection, and could try selections until it obtains a grouping that it wants. Every possible group
must therefore hide its updates: all colluders are assumed to be in the same group.

f Byzantine sites corrupt at most f of the 2f + 1 or more groups. If the honest groups' means lie in [a, b] in a
coordinate, the result lies in [2a - b, 2b - a]. This differs from Bulyan's published bound, which is on single updates.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection

import numpy as np

from ....privacy.secagg.abort import AbortCode, abort
from ....privacy.secagg.crypto.keys import PROTOCOL
from ....privacy.secagg.parameters.descriptor import SessionDescriptor
from ....privacy.secagg.parameters.graph import shuffle_sites
from ..parameters.groups import min_selected_groups, split_into_groups
from ..sharing.selection import has_effective_size
from .share_messages import Selection


def assign_selected_groups(session: SessionDescriptor, selection: Selection) -> tuple[tuple[bytes, ...], ...]:
    """Return the sorted groups of selected sites, or a single group if the session does not use groups.

    The shuffle is keyed by SHA-256("fl-sa/v1/selected-groups" ‖ sid ‖ selection). The grouping thus needs no message,
    and acknowledging a selection also fixes its grouping.

    Raises:
        SecureSumFailed: "bad-grouping" if there would be fewer than ``min_selected_groups``, or a weight is not 1.
    """
    sites, size = selection.sites, session.group_size
    if not session.in_groups:
        return (sites,)
    if set(selection.weights.values()) != {1}:
        raise abort(AbortCode.BAD_GROUPING, "updates that are summed in groups must all weigh 1")
    count, needed = len(sites) // size, min_selected_groups(session.byzantine)
    if count < needed:
        reason = f"{len(sites)} selected sites form {count} groups of {size}, expected at least {needed} groups"
        raise abort(AbortCode.BAD_GROUPING, reason)
    seed = hashlib.sha256(PROTOCOL + b"selected-groups" + session.sid + selection.to_bytes()).digest()
    return split_into_groups(shuffle_sites(sites, seed), size)


def require_effective_size(weights: Collection[int], least: int) -> None:
    """Raise SecureSumFailed("selection-too-small") unless the weights satisfy ``has_effective_size``."""
    if not has_effective_size(np.array(list(weights), np.int64), least):
        reason = (
            f"the {len(weights)} updates that the aggregation rule selected are too few or too unequally weighted: "
            f"their sum hides an update less well than a sum of {least} equally weighted sites"
        )
        raise abort(AbortCode.SELECTION_TOO_SMALL, reason)
