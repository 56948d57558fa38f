"""Secure aggregation parameters of an analytics query (its session descriptor), which every site verifies."""

from __future__ import annotations

import math
from dataclasses import replace

from ....privacy.secagg.crypto.roster import Roster
from ....privacy.secagg.parameters.colluders import MIN_HONEST
from ....privacy.secagg.parameters.descriptor import SessionDescriptor
from ....privacy.secagg.parameters.thresholds import share_threshold
from ....privacy.secagg.planning.session import choose_masking_parameters
from ....protos.messages import Work
from ....server.protection.session.descriptor import build_integer_descriptor
from ..query import Query
from ..sessions import resolve_query_colluders, session_fields


def count_required_sites(query: Query, num_sites: int) -> int:
    """Return how many of ``num_sites`` participants must contribute to the result."""
    return max(query.min_sites, resolve_query_colluders(query, num_sites) + MIN_HONEST, math.ceil(num_sites / 2))


def build_query_descriptor(
    query: Query,
    work: Work,
    attempt: int,
    roster: Roster,
    participants: tuple[bytes, ...],
    assumed: int = 0,
    *,
    needs_all: bool = False,
) -> SessionDescriptor:
    """Build the descriptor of one attempt at a query. ``participants`` are site ids, in any order.

    ``assumed`` colluders raise the default. The query itself must not change, because sites compare its digest.
    With ``needs_all``, no sum over fewer than all participants can be unmasked.

    Raises:
        ConfigError: A session parameter is out of range.
    """
    colluders = resolve_query_colluders(query, len(participants), assumed)
    least = len(participants) if needs_all else query.min_sites
    masking = choose_masking_parameters(len(participants), colluders, least)
    min_sites, fields = max(least, colluders + MIN_HONEST), session_fields(query)
    colluders = resolve_query_colluders(query, len(participants), assumed, small_sums=True)  # requires no more sites
    masking = replace(masking, threshold=share_threshold(len(participants), colluders, masking.degree))
    return build_integer_descriptor(
        work, attempt, roster, participants, masking, colluders, min_sites, query.deadline_seconds, fields
    )
