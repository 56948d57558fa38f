"""A session over groups is a session of masks for each group, by itself; here is which.

Who is with whom follows from the offer alone, before any key: no site has to be told, and the server has no say in
whose acknowledgements and shares a group's sum needs.

Groups of sites that are summed apart: how many, how large, and how many in one may collude; in whole numbers.

n sites are cut into groups of at least g. f of the n may send any update, c may collude with the server.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import replace

from ..crypto.encoding import encode_text, encode_uint
from ..crypto.keys import PROTOCOL
from .descriptor import SessionDescriptor
from .graph import shuffle_sites
from .thresholds import majority, max_colluders, share_threshold


def num_groups(num_sites: int, group_size: int) -> int:
    """⌊n/g⌋: so many sums a rule is given, if no group is lost."""
    return num_sites // group_size


def group_sizes(num_sites: int, group_size: int) -> tuple[int, ...]:
    """The groups' sizes, the larger ones first: what is left over is spread, one site to a group."""
    least, more = divmod(num_sites, num_groups(num_sites, group_size))
    return tuple(least + (place < more) for place in range(num_groups(num_sites, group_size)))


def split_into_groups(order: Sequence[bytes], group_size: int) -> tuple[tuple[bytes, ...], ...]:
    """Sites in an order, cut into groups from its start; each group sorted."""
    groups, start = [], 0
    for size in group_sizes(len(order), group_size):
        groups.append(tuple(sorted(order[start : start + size])))
        start += size
    return tuple(groups)


def min_groups(byzantine: int) -> int:
    """2f + 1: f attackers spoil up to f groups, and no rule withstands as many spoilt inputs as good ones."""
    return 2 * byzantine + 1


def min_selected_groups(byzantine: int) -> int:
    """The same for groups of those selected; and 3 at the least, since fewer have no median but their mean."""
    return max(3, min_groups(byzantine))


def colluders_in_group(num_sites: int, colluders: int, group_size: int) -> int:
    """The most of c colluders that are in a group with an honest site, but for a chance of 2^-80.

    For all of n honest sites at once, and for groups drawn at random. Among few sites that is all of them: what can
    happen at all, a server can bring about by trying names for a run.
    """
    return max_colluders(num_sites, colluders, max(group_sizes(num_sites, group_size)) - 1)


def group_threshold(num_sites: int, colluders: int, degree: int, group_size: int) -> int:
    """t within the smallest group, if all its sites send keys."""
    among = colluders_in_group(num_sites, colluders, group_size)
    return share_threshold(min(group_sizes(num_sites, group_size)), among, degree)


def min_group_survivors(
    num_sites: int, group_size: int, colluders: int, *, min_sites: int = 5, min_honest: int = 3
) -> int:
    """The least ``min_sites`` and ``min_survivors`` that sites with these conditions agree to, for every group."""
    among = colluders_in_group(num_sites, colluders, group_size)
    return max(min_sites, among + min_honest, -(-max(group_sizes(num_sites, group_size)) // 2))


def count_surviving_groups(
    num_sites: int, group_size: int, colluders: int, *, away: int, min_sites: int = 5, min_honest: int = 3
) -> int:
    """The fewest groups that still have a sum, whichever ``away`` of the sites a round is without."""
    among = colluders_in_group(num_sites, colluders, group_size)
    fewest = min_group_survivors(num_sites, group_size, colluders, min_sites=min_sites, min_honest=min_honest)
    left = num_groups(num_sites, group_size)
    spares = [size - max(fewest, majority(size, among)) for size in group_sizes(num_sites, group_size)]
    for spare in sorted(spares):  # the groups that are lost first are those that bear least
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
    """What is wrong with cutting so many sites into such groups, in one sentence, or None.

    A rule's own condition is to be asked of the rule, with ``groups_left`` as its number of inputs.

    Args:
        num_sites: n, the participants.
        group_size: g.
        byzantine: f.
        colluders: c.
        rule: the rule's name, for the sentence.
        away: so many participants may be missing in a round.
        min_sites: fewest sites in a group.
        min_honest: fewest sites beside the colluding ones in a group.
    """
    n, g, f = num_sites, group_size, byzantine
    least = max(2, min_sites)
    if g < least:
        return f"groups of {g} sites are too small to hide an update in, expected at least {least}"
    if g > n:
        return f"{n} sites are fewer than one group of {g}"
    found = num_groups(n, g)
    what = f"groups of {g} from {n} sites are {found} group{'s' if found > 1 else ''}"
    if found < min_groups(f):
        size = n // min_groups(f)
        mend = f"make groups of at most {size}" if size >= least else f"{min_groups(f) * g} sites would be enough"
        spoilt = f"{f} attackers spoil up to {f} groups, and {rule} with f = {f} needs at least {min_groups(f)}"
        return f"{what}; {spoilt}: {mend}"
    among = colluders_in_group(n, colluders, g)
    if g - among < min_honest:
        met = f"{among} of {colluders} colluding sites may meet in one, which leaves {g - among} honest"
        return f"{what}; {met}, expected at least {min_honest}: make groups larger, or assume fewer to collude"
    left = count_surviving_groups(n, g, colluders, away=away, min_sites=min_sites, min_honest=min_honest)
    if left < min_groups(f):
        lost = f"with {away} away, {found - left} of them can be lost"
        return f"{what}; {lost}, and {rule} with f = {f} needs at least {min_groups(f)}: ask more sites"
    return None


def assign_groups(session: SessionDescriptor) -> tuple[tuple[bytes, ...], ...]:
    """The groups, each sorted: the participants in an order drawn from the run's name, cut.

    The order is Fisher-Yates, keyed by SHA-256("fl-sa/v1/groups" ‖ federation ‖ run), and ‖ round where groups change
    from round to round. It hangs on nothing else that a session has, so every attempt has the groups of the first.
    """
    drawn_for = encode_text(session.federation) + encode_text(session.run)
    if session.regroups:
        drawn_for += encode_uint(session.round, 8)
    seed = hashlib.sha256(PROTOCOL + b"groups" + drawn_for).digest()
    return split_into_groups(shuffle_sites(session.participants, seed), session.group_size)


def derive_group_sessions(session: SessionDescriptor) -> tuple[SessionDescriptor, ...]:
    """The session of each group: its sites, its colluders, its threshold; the rest as it was offered.

    The whole session and the group's number take the place of the configuration, as
    SHA-256("fl-sa/v1/group" ‖ sid ‖ number 4): so every key, mask and signature of a group is bound to both, and what
    belongs to a group belongs to no other group, nor to a session that a server could offer by itself.
    """
    sid = session.sid
    among = colluders_in_group(session.num_sites, session.colluders, session.group_size)
    return tuple(
        replace(
            session,
            participants=members,
            config_digest=hashlib.sha256(PROTOCOL + b"group" + sid + encode_uint(place, 4)).digest(),
            colluders=among,
            threshold=share_threshold(len(members), among, session.degree),
        )
        for place, members in enumerate(assign_groups(session))
    )


def find_group_session(session: SessionDescriptor, site: bytes) -> SessionDescriptor:
    """The session of the group that a participant is in."""
    return next(group for group in derive_group_sessions(session) if site in group.participants)
