"""What a secure sum is to those whose data are in it: an event, from the noise that its session has for certain.

Counted is the noise of n_min - c sites: those who collude know theirs, and more than n_min may not be there.
"""

from __future__ import annotations

import math

from ....errors import ConfigError
from ...events import DiscreteGaussianSum, Event, NoiselessRelease, SkellamSum
from ..crypto.quantise import norm_bound
from ..parameters.descriptor import Noise, SessionDescriptor
from ..parameters.noise import site_variance, total_variance
from .state import SiteState

_ROUNDED_NORM = 1 + 2.0**-20  # the norm is compared with its bound in doubles


def make_site_event(session: SessionDescriptor) -> Event:
    """What opening this sum of updates is to each site in it: whoever sees it, might the site have sent nothing?

    Of groups, pass the session of the site's group.

    Raises:
        ConfigError: the session is one of whole numbers: what they mean for a person, only the query knows.
    """
    l2, l1 = _longest(session)
    return make_sum_event(session, l2=l2, l1=l1)


def make_example_event(session: SessionDescriptor) -> Event:
    """What opening this sum of updates is to each example at a site: might it not have been there?

    Without it the site's update may be any other within the bound, and so twice as far away as no update at all.

    Raises:
        ConfigError: as ``release``.
    """
    l2, l1 = _longest(session)
    return make_sum_event(session, l2=2 * l2, l1=2 * l1)


def _longest(session: SessionDescriptor) -> tuple[float, float]:
    """The largest L2 and L1 norm of one site's update in the sum, in steps."""
    if session.whole:
        raise ConfigError("what a sum of whole numbers tells of a person is known from its query alone")
    bound = session.scale * max_update_norm(session)
    return bound, bound * min(math.sqrt(session.num_coordinates), bound)


def max_update_norm(session: SessionDescriptor) -> float:
    """The largest L2 norm of an update in the sum: a little more than the clip norm, since it is rounded to steps."""
    return norm_bound(session.scale, session.clip_norm, session.num_coordinates) * _ROUNDED_NORM / session.scale


def get_incurred_event(state: SiteState) -> Event | None:
    """What a session of updates has cost this site: its release, from the moment that there are masked words.

    It needs neither this site's acknowledgement nor its shares to open a sum that it is in, so it can never know that
    the sum was not opened. Of the attempts at one round, one at most can be: the costliest is the round's.
    """
    return make_site_event(state.descriptor) if state.masked is not None else None


def make_sum_event(session: SessionDescriptor, *, l2: float, l1: float) -> Event:
    """One release of a session's sum, to which the protected one adds at most ``l2`` and ``l1`` in norm, in steps."""
    if session.noise is Noise.NONE:
        return NoiselessRelease()
    if session.noise is Noise.SKELLAM:
        return SkellamSum(l2_sensitivity=l2, l1_sensitivity=l1, variance=float(total_variance(session)))
    return DiscreteGaussianSum(
        l2_sensitivity=l2,
        site_variance=float(site_variance(session)),
        num_sites=session.honest_survivors,
        num_coordinates=session.num_coordinates,
    )
