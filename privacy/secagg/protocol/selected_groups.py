"""The groups in which updates in shares are summed once it is known who is selected.

A server makes the selection, and could try one after the other until a grouping suits it. So a group must hide an
update whoever is in it: all that collude are taken to meet in one.
"""

from __future__ import annotations

import hashlib

from ..abort import AbortCode, abort
from ..crypto.keys import PROTOCOL
from ..parameters.descriptor import SessionDescriptor
from ..parameters.graph import shuffle_sites
from ..parameters.groups import min_selected_groups, split_into_groups
from .share_messages import Selection


def assign_selected_groups(session: SessionDescriptor, selection: Selection) -> tuple[tuple[bytes, ...], ...]:
    """The groups, each sorted: one of all that are selected, or where they are summed in groups, groups of at least g.

    The order that is cut is Fisher-Yates, keyed by SHA-256("fl-sa/v1/selected-groups" ‖ sid ‖ selection). So it needs
    no message, and who acknowledges a selection acknowledges its one grouping.

    Raises:
        SecureSumFailed: "bad-grouping": they are too few for 2f + 1 groups, or for 3; or one weighs more than another.
    """
    sites, size = selection.sites, session.group_size
    if not session.in_groups:
        return (sites,)
    if set(selection.weights.values()) != {1}:
        raise abort(AbortCode.BAD_GROUPING, "updates that are summed in groups must all weigh 1")
    found, least = len(sites) // size, min_selected_groups(session.byzantine)
    if found < least:
        reason = f"{len(sites)} selected sites are {found} groups of {size}, expected at least {least} groups"
        raise abort(AbortCode.BAD_GROUPING, reason)
    seed = hashlib.sha256(PROTOCOL + b"selected-groups" + session.sid + selection.to_bytes()).digest()
    return split_into_groups(shuffle_sites(sites, seed), size)
