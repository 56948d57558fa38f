"""Secret-sharing arithmetic of robust secure aggregation. A dealer sends shares, and a holder receives them.

Every survivor (remaining site) is both a dealer and a holder. T may collude, D may drop out and E may be faulty.
A dealer sends each holder a bundle with shares of, in order:

1. the dealer's vector;
2. a mask for the degree check and, with norm proofs, one for the norm check;
3. from mask dealers only, one mask per pair of survivors and one that hides the check of those masks.

A norm proof follows separately: shares of the bits of the vector's projections, which are derived from all deals.
Vectors are processed in chunks of ``PART`` columns, and randomness is drawn in that order. ``draw`` is always the
dealer's private randomness.

Shape suffixes: N dealers, B elements of a bundle or proof, L of a vector, K blocks, C columns of a chunk, A pairs of
survivors, Z mask dealers, R projections, T check masks, S norm checks.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeAlias

import numpy as np

from ....privacy.secagg.crypto.prg import stream
from ....privacy.secagg.parameters.descriptor import SessionDescriptor
from ....privacy.secagg.protocol.checks import require_enough
from ....privacy.secrets import Secret
from ..parameters.share_thresholds import answers_needed
from ..sharing.dealer_checks import combine_randomly, compute_mask_checks
from ..sharing.field import Elements, Integers, Stream, add, from_bytes, from_integers, inner_products, to_bytes
from ..sharing.gram import mask_products, pair_count
from ..sharing.norm_proof import PROJECTIONS, compute_norm_checks, decompose_bits, project_rows
from ..sharing.packing import (
    Packing,
    append_random_rows,
    deal,
    deal_degree_masks,
    deal_vanishing_masks,
    deal_zero_sum_masks,
)
from ..sharing.sums import sum_shares
from .element_stream import CHUNK_ELEMENTS
from .share_messages import Products
from .share_sizes import proof_width, shared_length

PART = CHUNK_ELEMENTS  # columns per chunk
ElementReader: TypeAlias = Callable[[int], Elements]  # returns the next n elements of a bundle


@dataclass(frozen=True, slots=True)
class SharingScheme:
    """Sharing parameters of a session. All parties with the same survivor list derive the same ones.

    Attributes:
        members: the survivors, sorted: dealers and holders.
        packing: how a vector is shared among them.
        length: L, the length of a shared vector.
        mask_dealers: the members that also deal product masks, sorted.
        width: w, such that valid projections are within ±2^w; 0 without norm proofs.
    """

    members: tuple[bytes, ...]
    packing: Packing
    length: int
    mask_dealers: tuple[bytes, ...]
    width: int = 0

    @property
    def columns(self) -> int:
        """Number of elements in one share of a vector."""
        return self.packing.columns(self.length)

    @property
    def num_tests(self) -> int:
        """Number of check masks per bundle: one for the degree, and one for the norm if it is proved."""
        return 2 if self.width else 1

    @property
    def num_masks(self) -> int:
        """Number of product masks, A: one per pair of members."""
        return pair_count(len(self.members))

    def num_elements(self, dealer: bytes) -> int:
        """Return the length of a bundle from this dealer."""
        return self.columns + self.num_tests + (self.num_masks + 1) * (dealer in self.mask_dealers)

    def indices(self, sites: Sequence[bytes]) -> list[int]:
        """Return the indices of these sites in ``members``."""
        return [self.members.index(site) for site in sites]

    def require_masks(self, dealers: Sequence[bytes]) -> None:
        """Raise SecureSumFailed("too-few") unless T + 1 mask dealers dealt, so that one does not collude."""
        mask_dealers = set(self.mask_dealers) & set(dealers)
        require_enough(
            len(mask_dealers), self.packing.colluders + 1, "sites have sent masks for the secure distance computation"
        )


def build_scheme(session: SessionDescriptor, survivors: Sequence[bytes]) -> SharingScheme:
    """Build the scheme by which the survivors share their sketches or updates.

    The mask dealers are the T + 1 + D survivors with the lowest SHA-256(sid ‖ id), since D may drop out and T collude.

    Raises:
        SecureSumFailed: "too-few" survivors for the session's T and E.
    """
    n, k, t, e = len(survivors), session.packing, session.privacy_threshold, session.wrong_holders
    needed = answers_needed(t, e, k)
    require_enough(n, needed, "sites are left for secret sharing")
    sid = session.sid
    drawn = sorted(survivors, key=lambda site: hashlib.sha256(sid + site).digest())
    mask_dealers = tuple(sorted(drawn[: t + 1 + session.dropouts]))
    packing = Packing(n, k, t, n - needed, e)
    return SharingScheme(tuple(survivors), packing, shared_length(session), mask_dealers, proof_width(session))


def deal_shares(dealing: SharingScheme, dealer: bytes, vector_L: Integers, draw: Stream) -> Elements:
    """Return a dealer's bundles, one row per member. See ``deal_share_chunks``."""
    return np.hstack(list(deal_share_chunks(dealing, dealer, vector_L, draw)))


def deal_share_chunks(dealing: SharingScheme, dealer: bytes, vector_L: Integers, draw: Stream) -> Iterator[Elements]:
    """Yield a dealer's bundles in column chunks: first the vector's shares, then the masks.

    Raises:
        InvalidUpdate: a value is too large to be shared.
    """
    packing = dealing.packing
    for blocks_KC in iter_block_chunks(packing, vector_L):
        yield deal(packing, append_random_rows(packing, blocks_KC, draw))
    yield deal_degree_masks(packing, 1, draw)
    if dealing.width:
        yield deal_vanishing_masks(packing, 1, draw)
    if dealer in dealing.mask_dealers:
        yield deal_zero_sum_masks(packing, dealing.num_masks + 1, draw)


def deal_norm_proof(dealing: SharingScheme, vector_L: Integers, agreement: bytes, draw: Stream) -> Elements:
    """Return the shares of a dealer's norm proof, one row per member.

    Args:
        agreement: the digest of the agreed deals, which seeds the projections.

    Raises:
        InvalidUpdate: the vector exceeds the norm bound.
    """
    packing, drawn = dealing.packing, challenge_stream(agreement, b"projections")
    projected_KR = np.zeros((packing.blocks, PROJECTIONS), np.uint64)
    for blocks_KC in iter_block_chunks(packing, vector_L):
        projected_KR = add(projected_KR, project_rows(blocks_KC, drawn))
    return deal(packing, append_random_rows(packing, decompose_bits(projected_KR, dealing.width), draw))


def iter_block_chunks(packing: Packing, vector_L: Integers) -> Iterator[Elements]:
    """Yield the K blocks of a vector in column chunks, padding the end with zeros."""
    columns = packing.columns(len(vector_L))
    for start in range(0, columns, PART):
        stop = min(start + PART, columns)
        part_KC = np.zeros((packing.blocks, stop - start), np.int64)
        for block, row_C in enumerate(part_KC):
            held = vector_L[block * columns :][start:stop]
            row_C[: min(len(held), max(0, len(vector_L) - block * columns - start))] = held
        yield from_integers(part_KC)


def extract_vector_share(dealing: SharingScheme, bundle_B: Elements) -> Secret:
    """Return the part of a bundle that is still needed for the sum."""
    return Secret(to_bytes(bundle_B[: dealing.columns]))


def compute_products(
    dealing: SharingScheme,
    bundles: Mapping[bytes, Elements],
    proofs: Mapping[bytes, Elements],
    agreement: bytes,
    challenge: bytes,
) -> Products:
    """Apply ``stream_products`` to in-memory bundles."""
    return stream_products(
        dealing,
        {dealer: make_element_reader(bundle_B) for dealer, bundle_B in bundles.items()},
        proofs,
        agreement,
        challenge,
    )


def stream_products(
    dealing: SharingScheme,
    bundles: Mapping[bytes, ElementReader],
    proofs: Mapping[bytes, Elements],
    agreement: bytes,
    challenge: bytes,
) -> Products:
    """Compute a holder's masked products and check responses in one pass over its bundles.

    Args:
        bundles: a reader for each dealer's bundle.
        proofs: each dealer's proof shares; empty without norm proofs.
        agreement: the digest of the agreed deals.
        challenge: 32 public bytes that no dealer knew when it dealt or proved.
    """
    dealers = sorted(bundles)
    n = len(dealers)
    mask_dealers = [dealer for dealer in dealing.mask_dealers if dealer in bundles]
    gram_NN, degrees_N = np.zeros((n, n), np.uint64), np.zeros(n, np.uint64)
    projected_NR = np.zeros((n, PROJECTIONS), np.uint64)
    projecting, degrees = challenge_stream(agreement, b"projections"), challenge_stream(challenge, b"degrees")
    for shares_NC in iter_share_chunks(bundles, dealers, dealing.columns):
        gram_NN = add(gram_NN, inner_products(shares_NC, shares_NC))
        degrees_N = add(degrees_N, combine_randomly(shares_NC, degrees))
        if dealing.width:
            projected_NR = add(projected_NR, project_rows(shares_NC, projecting))
    tests_NT = np.stack([bundles[dealer](dealing.num_tests) for dealer in dealers])
    masks_ZA = np.stack([bundles[dealer](dealing.num_masks + 1) for dealer in mask_dealers])
    bits_NB = np.stack([proofs[dealer] for dealer in dealers]) if proofs else np.zeros((n, 0), np.uint64)
    short_S = np.zeros(0, np.uint64)
    if dealing.width:
        drawn = challenge_stream(challenge, b"shortness")
        short_S = compute_norm_checks(projected_NR, bits_NB, tests_NT[:, 1], dealing.width, drawn)
    return Products(
        mask_products(gram_NN, masks_ZA[:, [*pair_indices(dealing, dealers)]]),
        add(add(degrees_N, combine_randomly(bits_NB, degrees)), tests_NT[:, 0]),
        compute_mask_checks(masks_ZA[:, :-1], masks_ZA[:, -1], challenge_stream(challenge, b"masks")),
        short_S,
    )


def compute_sum_share(dealing: SharingScheme, shares: Mapping[bytes, Secret], weights: Mapping[bytes, int]) -> Elements:
    """Return a holder's share of the weighted sum of the selected vectors."""
    held = {site: make_element_reader(from_bytes(shares[site].reveal_bytes(), dealing.columns)) for site in weights}
    return np.hstack(list(stream_sum_share(dealing, held, weights)))


def stream_sum_share(
    dealing: SharingScheme, bundles: Mapping[bytes, ElementReader], weights: Mapping[bytes, int]
) -> Iterator[Elements]:
    """Yield a holder's share of the weighted sum in column chunks."""
    sites = sorted(weights)
    weights_N = np.array([weights[site] for site in sites])
    for shares_NC in iter_share_chunks(bundles, sites, dealing.columns):
        yield sum_shares(shares_NC, weights_N)


def make_element_reader(elements: Elements) -> ElementReader:
    """Return a sequential reader over an in-memory array."""
    at = 0

    def take(count: int) -> Elements:
        nonlocal at
        at += count
        return elements[at - count : at]

    return take


def iter_share_chunks(
    bundles: Mapping[bytes, ElementReader], dealers: Sequence[bytes], columns: int
) -> Iterator[Elements]:
    """Yield the shares of these dealers' vectors in N x C chunks."""
    for start in range(0, columns, PART):
        yield np.stack([bundles[dealer](min(PART, columns - start)) for dealer in dealers])


def pair_indices(dealing: SharingScheme, dealers: Sequence[bytes]) -> list[int]:
    """Return the indices of these dealers' pairs among all members' pairs, both in ``np.triu_indices`` order."""
    indices, n = dealing.indices(dealers), len(dealing.members)
    rows = [a * n - a * (a - 1) // 2 - a for a in range(n)]
    return [rows[a] + b for i, a in enumerate(indices) for b in indices[i:]]


def challenge_stream(challenge: bytes, what: bytes) -> Stream:
    """Return the public randomness of the check labelled ``what``."""
    return stream(Secret(hashlib.sha256(challenge + what).digest()))
