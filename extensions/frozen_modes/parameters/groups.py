"""Secure aggregation in groups: split n sites into groups of at least g, whose sums a robust rule compares.

The partition follows from the offer alone, before any keys are exchanged. Every site computes it locally, so the server
cannot choose whose acknowledgements and shares a group's sum needs. Groups that depended on session keys would
change every round, and colluders could search over their keys for a grouping that suits them.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import replace

from ....privacy.secagg.crypto.encoding import encode_text, encode_uint
from ....privacy.secagg.crypto.keys import PROTOCOL
from ....privacy.secagg.parameters.descriptor import SessionDescriptor
from ....privacy.secagg.parameters.graph import shuffle_sites
from ....privacy.secagg.parameters.thresholds import majority, max_colluders, share_threshold


def num_groups(num_sites: int, group_size: int) -> int:
    """Return ⌊n/g⌋, the number of inputs to the aggregation rule if no group fails."""
    return num_sites // group_size


def group_sizes(num_sites: int, group_size: int) -> tuple[int, ...]:
    """Return the group sizes, largest first. The remainder is spread evenly."""
    size, remainder = divmod(num_sites, num_groups(num_sites, group_size))
    return tuple(size + (index < remainder) for index in range(num_groups(num_sites, group_size)))


def split_into_groups(order: Sequence[bytes], group_size: int) -> tuple[tuple[bytes, ...], ...]:
    """Split the sites into consecutive groups, and sort each group."""
    groups, start = [], 0
    for size in group_sizes(len(order), group_size):
        groups.append(tuple(sorted(order[start : start + size])))
        start += size
    return tuple(groups)


def min_groups(byzantine: int) -> int:
    """Return 2f + 1: f Byzantine sites can corrupt f groups, and every rule needs an honest majority of inputs."""
    return 2 * byzantine + 1


def min_selected_groups(byzantine: int) -> int:
    """Return ``min_groups`` for groups of selected sites, but at least 3: the median of fewer is their mean."""
    return max(3, min_groups(byzantine))


def colluders_in_group(num_sites: int, colluders: int, group_size: int) -> int:
    """Bound the number of colluders in any honest site's random group, except with probability 2^-80.

    The bound holds for all n sites at once. In a small federation it is the worst case, because a server can try run
    names until it obtains any grouping that is not negligibly rare.
    """
    return max_colluders(num_sites, colluders, max(group_sizes(num_sites, group_size)) - 1)


def group_threshold(num_sites: int, colluders: int, degree: int, group_size: int) -> int:
    """Return the Shamir threshold of the smallest group if all its sites send keys."""
    group_colluders = colluders_in_group(num_sites, colluders, group_size)
    return share_threshold(min(group_sizes(num_sites, group_size)), group_colluders, degree)


def min_group_survivors(
    num_sites: int, group_size: int, colluders: int, *, min_sites: int = 5, min_honest: int = 3
) -> int:
    """Return the lowest per-group ``min_sites`` and ``min_survivors`` that sites with these limits accept."""
    group_colluders = colluders_in_group(num_sites, colluders, group_size)
    return max(min_sites, group_colluders + min_honest, -(-max(group_sizes(num_sites, group_size)) // 2))


def count_surviving_groups(
    num_sites: int, group_size: int, colluders: int, *, away: int, min_sites: int = 5, min_honest: int = 3
) -> int:
    """Return the worst-case number of groups that still yield a sum when ``away`` sites drop out."""
    group_colluders = colluders_in_group(num_sites, colluders, group_size)
    fewest = min_group_survivors(num_sites, group_size, colluders, min_sites=min_sites, min_honest=min_honest)
    left = num_groups(num_sites, group_size)
    spares = [size - max(fewest, majority(size, group_colluders)) for size in group_sizes(num_sites, group_size)]
    for spare in sorted(spares):  # the groups that tolerate the fewest dropouts fail first
        away -= max(spare + 1, 0)
        left -= away >= 0
    return left


def check_grouping(
    num_sites: int,
    group_size: int,
    *,
    byzantine: int,
    colluders: int,
    rule: str,
    away: int = 0,
    min_sites: int = 5,
    min_honest: int = 3,
) -> str | None:
    """Return why the sites cannot be split into groups of this size, or None if they can.

    The rule's own condition must be checked separately, on ``count_surviving_groups`` inputs.

    Args:
        rule: the rule's name, for the message.
        away: the number of dropouts to tolerate.
        min_sites, min_honest: the minimum numbers of sites, and of non-colluding sites, per group.
    """
    n, g, f = num_sites, group_size, byzantine
    least = max(2, min_sites)
    if g < least:
        return f"groups of {g} sites are too small to hide an update in, expected at least {least}"
    if g > n:
        return f"{n} sites are fewer than one group of {g}"
    count, needed = num_groups(n, g), min_groups(f)
    if count < needed:
        fix = f" Add sites or lower secure.group_size to {n // needed}." if n // needed >= least else ""
        groups = f"{needed} groups of {g}"
        return f"Needs {needed * g} sites ({groups}) for {rule} to tolerate {f} Byzantine; you have {n}.{fix}"
    colluding = colluders_in_group(n, colluders, g)
    if g - colluding < min_honest:
        return (
            f"Needs {min_honest} honest sites per group; a group of {g} may contain {colluding} of the {colluders} "
            "colluding sites. Raise secure.group_size or lower secure.colluders."
        )
    left = count_surviving_groups(n, g, colluders, away=away, min_sites=min_sites, min_honest=min_honest)
    if left < needed:
        return (
            f"Needs {needed} of {count} groups for {rule} to tolerate {f} Byzantine; losing {away} of {n} sites "
            f"can leave {left}. Add sites or raise cohort.quorum."
        )
    return None


def assign_groups(session: SessionDescriptor) -> tuple[tuple[bytes, ...], ...]:
    """Partition the participants into sorted groups, pseudorandomly from the run's name.

    The shuffle is keyed by SHA-256("fl-sa/v1/groups" ‖ federation ‖ run), with ‖ round appended to the input if groups
    change every round. The key depends on no other field, so a retry has the same groups as the first attempt.
    """
    context = encode_text(session.federation) + encode_text(session.run)
    if session.regroups:
        context += encode_uint(session.round, 8)
    seed = hashlib.sha256(PROTOCOL + b"groups" + context).digest()
    return split_into_groups(shuffle_sites(session.participants, seed), session.group_size)


def derive_group_sessions(session: SessionDescriptor) -> tuple[SessionDescriptor, ...]:
    """Derive each group's session, with its own participants, colluder bound and threshold.

    The configuration digest becomes SHA-256("fl-sa/v1/group" ‖ sid ‖ group index (4)). This binds every key, mask and
    signature to the parent session and the group, so none is valid in another group or in a standalone session.
    """
    sid = session.sid
    group_colluders = colluders_in_group(session.num_sites, session.colluders, session.group_size)
    return tuple(
        replace(
            session,
            participants=members,
            config_digest=hashlib.sha256(PROTOCOL + b"group" + sid + encode_uint(index, 4)).digest(),
            colluders=group_colluders,
            threshold=share_threshold(len(members), group_colluders, session.degree),
        )
        for index, members in enumerate(assign_groups(session))
    )


def find_group_session(session: SessionDescriptor, site: bytes) -> SessionDescriptor:
    """Return the session of a participant's group."""
    return next(group for group in derive_group_sessions(session) if site in group.participants)
