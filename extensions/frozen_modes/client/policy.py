"""A site's conditions for joining a session of ``groups``, ``sketch`` or ``shares``."""

from __future__ import annotations

from typing import Protocol

from ....errors import SecureSumFailed
from ....privacy.secagg.abort import AbortCode, abort, require_all
from ....privacy.secagg.parameters.descriptor import Mode, SessionDescriptor
from ..parameters.groups import derive_group_sessions, group_sizes, group_threshold, min_groups, min_selected_groups
from ..parameters.sketch import check_sketch_session
from ..protocol.share_sizes import UNEQUAL_RULES, check_shares_session


class SiteLimits(Protocol):
    """The part of ``SumPolicy`` that these modes read."""

    @property
    def modes(self) -> frozenset[Mode]: ...

    @property
    def min_sites(self) -> int: ...

    @property
    def min_survivors(self) -> int: ...

    @property
    def min_honest(self) -> int: ...

    @property
    def regrouping(self) -> bool: ...

    @property
    def unequal_weights(self) -> bool: ...

    def require_sum(self, session: SessionDescriptor) -> None: ...


def require_frozen_session(policy: SiteLimits, session: SessionDescriptor) -> None:
    """Check the conditions of the session's mode. Raises the errors of ``SumPolicy.require``."""
    mode = session.mode
    if mode is Mode.GROUPS:
        _require_groups(policy, session)
        return
    fault = check_sketch_session(session) if mode is Mode.SKETCH else check_shares_session(session)
    require_all(
        (fault is None, fault or ""),
        (
            policy.unequal_weights or session.rule not in UNEQUAL_RULES,
            f"the rule {session.rule!r} weights updates unequally, which can reveal one of them; this "
            "site does not allow unequal_weights",
        ),
    )
    policy.require_sum(session)
    if session.in_groups:
        _require_selected_groups(policy, session)


def _require_selected_groups(policy: SiteLimits, session: SessionDescriptor) -> None:
    """Check the groups of selected sites, assuming that the server puts all colluders in one group."""
    g, c, groups = session.group_size, session.colluders, min_selected_groups(session.byzantine)
    require_all(
        (
            Mode.GROUPS in policy.modes,
            f"the rule {session.rule!r} reveals the sum of each group of sites, which this site does not allow",
        ),
        (policy.regrouping, "this site does not allow groups that change from round to round (regrouping)"),
        (
            session.num_sites >= groups * g,
            f"Needs {groups * g} sites ({groups} groups of {g}) to tolerate {session.byzantine} Byzantine; the "
            f"session has {session.num_sites}.",
        ),
    )
    minimum = max(policy.min_sites, policy.min_survivors, c + policy.min_honest)
    if g < minimum:
        reason = f"selected sites are summed in groups of {g}, this site expects groups of at least {minimum}"
        raise abort(AbortCode.BAD_GROUPING, reason)


def _require_groups(policy: SiteLimits, session: SessionDescriptor) -> None:
    """Check every group's sum, and that Byzantine sites can corrupt only a minority of the groups."""
    n, g, f = session.num_sites, session.group_size, session.byzantine
    minimum = max(2, session.min_sites, policy.min_sites)
    if not minimum <= g <= n:
        reason = f"secure aggregation uses groups of {g} from {n} sites, this site expects groups of at least {minimum}"
        raise abort(AbortCode.BAD_GROUPING, reason)
    sizes, t = group_sizes(n, g), group_threshold(n, session.colluders, session.degree, g)
    require_all(
        (
            policy.regrouping or not session.regroups,
            "this site does not allow groups that change from round to round (regrouping)",
        ),
        (
            not session.weighted,
            "protection 'groups' does not support example weights: a false weight could dominate the result",
        ),
        (
            len(sizes) >= min_groups(f),
            f"Needs {min_groups(f) * g} sites ({min_groups(f)} groups of {g}) to tolerate {f} Byzantine; the "
            f"session has {n}.",
        ),
        (
            session.threshold == t,
            f"the server's secret-sharing threshold is {session.threshold}, this site computes {t}",
        ),
    )
    for size, group in {group.num_sites: group for group in derive_group_sessions(session)}.items():
        try:
            policy.require_sum(group)
        except SecureSumFailed as error:
            raise abort(AbortCode.POLICY, f"in a group of {size}: {error}") from None
