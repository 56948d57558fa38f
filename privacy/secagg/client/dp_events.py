"""Privacy accounting for distributed DP, in which sites add noise inside secure aggregation.

Only the noise of n_min - c sites counts: a sum may have as few as n_min sites, and c colluders know their own noise.
"""

from __future__ import annotations

import math

from ....errors import ConfigError
from ...events import DiscreteGaussianSum, Event, NoiselessRelease, SkellamSum
from ..crypto.quantise import norm_bound
from ..parameters.descriptor import Noise, SessionDescriptor
from ..parameters.noise import site_variance, total_variance
from .state import SiteState

_NORM_MARGIN = 1 + 2.0**-20  # margin for checking the norm bound in floating point


def make_site_event(session: SessionDescriptor) -> Event:
    """Return the site-level event of releasing the sum, where one site's update is zero in the adjacent input.

    Raises:
        ConfigError: the session sums integers, whose sensitivity depends on the query.
    """
    l2, l1 = _norm_bounds(session)
    return make_sum_event(session, l2=l2, l1=l1)


def make_example_event(session: SessionDescriptor) -> Event:
    """Return the example-level event of releasing the sum.

    Blanking one example can change the update to any other within the norm bound, so the sensitivity is twice that of
    ``make_site_event``.
    """
    l2, l1 = _norm_bounds(session)
    return make_sum_event(session, l2=2 * l2, l1=2 * l1)


def _norm_bounds(session: SessionDescriptor) -> tuple[float, float]:
    """Return the L2 and L1 bounds on one site's quantised update, in quantisation steps."""
    if session.whole:  # an integer sum
        raise ConfigError("cannot derive the DP sensitivity of an analytics session: it depends on the query")
    bound = session.scale * max_update_norm(session)
    return bound, bound * min(math.sqrt(session.num_coordinates), bound)


def max_update_norm(session: SessionDescriptor) -> float:
    """Return the L2 bound on a quantised update in model units. Rounding puts it slightly above the clip norm."""
    return norm_bound(session.scale, session.clip_norm, session.num_coordinates) * _NORM_MARGIN / session.scale


def get_incurred_event(state: SiteState) -> Event | None:
    """Return the event to charge for this session, or None if the site has not masked its update.

    A sum can be unmasked without this site's acknowledgement or shares, so the site must assume that it was. At most
    one attempt per round can be unmasked, so a round costs as much as its most expensive attempt.
    """
    return make_site_event(state.descriptor) if state.masked is not None else None


def make_sum_event(session: SessionDescriptor, *, l2: float, l1: float) -> Event:
    """Return the event for one release of the session's sum, given its L2 and L1 sensitivity in quantisation steps."""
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
