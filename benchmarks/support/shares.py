"""Workloads for secure aggregation over secret-shared updates.

Shape suffixes: D coordinates, B field elements sent to one share holder.
"""

from __future__ import annotations

import math
import os
from dataclasses import replace

import numpy as np
from foedus.extensions.frozen_modes.parameters.share_thresholds import Tolerances, max_packing
from foedus.extensions.frozen_modes.protocol.dealing import (
    SharingScheme,
    build_scheme,
    compute_products,
    compute_sum_share,
    deal_norm_proof,
    deal_shares,
    extract_vector_share,
)
from foedus.extensions.frozen_modes.protocol.share_sizes import choose_shares_scale
from foedus.extensions.frozen_modes.sharing.field import Elements, Integers
from foedus.extensions.frozen_modes.sharing.sums import decode_sums, make_column_reader
from foedus.privacy.secagg.parameters.descriptor import Mode, SessionDescriptor
from support.timing import Workload

AGREEMENT, CHALLENGE = b"a" * 32, b"c" * 32


def share_workloads(masked: SessionDescriptor) -> dict[str, Workload]:
    """Return site and server workloads for the sites and model size of a masked session.

    For simplicity, the timed site holds the same share from every dealer.
    """
    dealing, update_D = _make_setup(masked)
    dealer = dealing.mask_dealers[0]
    rows_NB = deal_shares(dealing, dealer, update_D, os.urandom)
    proofs = deal_norm_proof(dealing, update_D, AGREEMENT, os.urandom)
    received = dict.fromkeys(dealing.members, rows_NB[0])
    bits = dict.fromkeys(dealing.members, proofs[0])
    shares = dict.fromkeys(dealing.members, extract_vector_share(dealing, rows_NB[0]))
    weights = {site: 1 + index for index, site in enumerate(dealing.members)}
    answers_HL = _sums_of_one(dealing, rows_NB)
    indices, bound = list(range(len(dealing.members))), int(np.abs(update_D).max())
    return {
        "shares: deal": lambda: deal_shares(dealing, dealer, update_D, os.urandom),
        "shares: prove": lambda: deal_norm_proof(dealing, update_D, AGREEMENT, os.urandom),
        "shares: answer products": lambda: compute_products(dealing, received, bits, AGREEMENT, CHALLENGE),
        "shares: answer the sum": lambda: compute_sum_share(dealing, shares, weights),
        "shares: server, the sum": lambda: decode_sums(
            dealing.packing,
            dealing.length,
            [bound],
            indices,
            [make_column_reader(row_L) for row_L in answers_HL],
            os.urandom,
        ),
    }


def _make_setup(masked: SessionDescriptor) -> tuple[SharingScheme, Integers]:
    n, d = masked.num_sites, masked.num_coordinates
    reserves = Tolerances(-(-n // 5), -(-n // 20), n // 10)
    packing = max_packing(n, reserves)
    scale = choose_shares_scale(masked.clip_norm, d, packing)
    descriptor = replace(
        masked,
        mode=Mode.SHARES,
        strict=True,
        scale=scale,
        packing=packing,
        privacy_threshold=reserves.privacy_threshold,
        wrong_holders=reserves.wrong_holders,
        dropouts=reserves.dropouts,
    )
    drawn_D = np.random.default_rng(0).normal(size=d)
    update_D = np.rint(drawn_D * (0.9 * scale * masked.clip_norm / math.sqrt(d))).astype(np.int64)
    return build_scheme(descriptor, descriptor.participants), np.pad(update_D, (0, descriptor.num_words - d))


def _sums_of_one(dealing: SharingScheme, rows_NB: Elements) -> Elements:
    """Return the share holders' replies for a sum that contains only one site."""
    return rows_NB[:, : dealing.columns].copy()
