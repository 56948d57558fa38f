"""What a dealer puts into each holder's box, and what a holder makes of the boxes: field elements, no messages.

A box holds, in this order, the holder's shares of the dealer's vector, of a mask for the test of its degree, of one for
the test of its shortness if that is proved, and, from a mask dealer, of a mask for each pair of dealers and of one that
hides the test of those. A proof holds its shares of the bits of the vector's projections, which are drawn from all the
deals. All survivors are dealers and holders alike, and each knows all the others.

Long vectors are taken ``PART`` columns of their blocks after the other, and everything random is drawn in that order.

Shape suffixes: N dealers, B elements of a box, L of a vector, K blocks, C columns of a part, A pairs of survivors,
Z mask dealers, R projections.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeAlias

import numpy as np

from ...secrets import Secret
from ...sharing.dealer_checks import combine_randomly, compute_mask_checks
from ...sharing.field import Elements, Integers, Stream, add, from_bytes, from_integers, inner_products, to_bytes
from ...sharing.gram import mask_products, pair_count
from ...sharing.norm_proof import PROJECTIONS, compute_norm_checks, decompose_bits, project_rows
from ...sharing.packing import (
    Packing,
    append_random_rows,
    deal,
    deal_degree_masks,
    deal_vanishing_masks,
    deal_zero_sum_masks,
)
from ...sharing.sums import sum_shares
from ..crypto.prg import stream
from ..crypto.stream_encryption import CHUNK_ELEMENTS
from ..parameters.descriptor import SessionDescriptor
from ..parameters.share_thresholds import answers_needed
from .checks import require_enough
from .share_messages import Products
from .share_sizes import proof_width, shared_length

PART = CHUNK_ELEMENTS  # columns that are computed on at a time
ElementReader: TypeAlias = Callable[[int], Elements]  # the next so many elements of a box


@dataclass(frozen=True, slots=True)
class SharingScheme:
    """Who deals to whom, and how: the same for all who have the same survivors.

    Attributes:
        members: the survivors, sorted: dealers and holders.
        packing: how a vector is shared among them.
        length: L, values of a vector.
        mask_dealers: who deals masks as well, sorted.
        width: w, projections of a vector being within ±2^w; 0 where vectors are not proved short.
    """

    members: tuple[bytes, ...]
    packing: Packing
    length: int
    mask_dealers: tuple[bytes, ...]
    width: int = 0

    @property
    def columns(self) -> int:
        """How many elements a share of a vector has."""
        return self.packing.columns(self.length)

    @property
    def num_tests(self) -> int:
        """Masks for tests in every box: of the degree, and of the shortness if that is proved."""
        return 2 if self.width else 1

    @property
    def num_masks(self) -> int:
        """A: one mask for each pair of members."""
        return pair_count(len(self.members))

    def num_elements(self, dealer: bytes) -> int:
        """B, of a box of this dealer."""
        return self.columns + self.num_tests + (self.num_masks + 1) * (dealer in self.mask_dealers)

    def indices(self, sites: Sequence[bytes]) -> list[int]:
        """The places of some members among all."""
        return [self.members.index(site) for site in sites]

    def require_masks(self, dealers: Sequence[bytes]) -> None:
        """Of the mask dealers T + 1 are among the dealers, so that one does not collude.

        Raises:
            SecureSumFailed: "too-few".
        """
        masking = set(self.mask_dealers) & set(dealers)
        require_enough(len(masking), self.packing.colluders + 1, "sites have dealt masks")


def build_scheme(session: SessionDescriptor, survivors: Sequence[bytes]) -> SharingScheme:
    """How these survivors share their sketches, or these members their updates.

    Masks come from the T + 1 + D of them with the lowest SHA-256(sid ‖ id): D may vanish, T collude.

    Raises:
        SecureSumFailed: "too-few" survivors for the session's T and E.
    """
    n, k, t, e = len(survivors), session.packing, session.privacy_threshold, session.wrong_holders
    needed = answers_needed(t, e, k)
    require_enough(n, needed, "sites are left to share vectors")
    sid = session.sid
    drawn = sorted(survivors, key=lambda site: hashlib.sha256(sid + site).digest())
    masking = tuple(sorted(drawn[: t + 1 + session.dropouts]))
    packing = Packing(n, k, t, n - needed, e)
    return SharingScheme(tuple(survivors), packing, shared_length(session), masking, proof_width(session))


def deal_shares(dealing: SharingScheme, dealer: bytes, vector_L: Integers, draw: Stream) -> Elements:
    """The boxes of a dealer, one row for each member.

    Args:
        draw: private randomness, of the operating system.

    Raises:
        InvalidUpdate: a value is too large to be shared.
    """
    return np.hstack(list(deal_share_chunks(dealing, dealer, vector_L, draw)))


def deal_share_chunks(dealing: SharingScheme, dealer: bytes, vector_L: Integers, draw: Stream) -> Iterator[Elements]:
    """The same, ``PART`` columns after the other, and in the end the masks.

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
    """The proofs of a dealer that its vector is short, one row for each member.

    Args:
        agreement: the deals agreed on, from which the projections are drawn.
        draw: private randomness, of the operating system.

    Raises:
        InvalidUpdate: the vector is not short.
    """
    packing, drawn = dealing.packing, challenge_stream(agreement, b"projections")
    projected_KR = np.zeros((packing.blocks, PROJECTIONS), np.uint64)
    for blocks_KC in iter_block_chunks(packing, vector_L):
        projected_KR = add(projected_KR, project_rows(blocks_KC, drawn))
    return deal(packing, append_random_rows(packing, decompose_bits(projected_KR, dealing.width), draw))


def iter_block_chunks(packing: Packing, vector_L: Integers) -> Iterator[Elements]:
    """The K blocks of a vector, the last one filled up with zeros, ``PART`` columns after the other."""
    columns = packing.columns(len(vector_L))
    for start in range(0, columns, PART):
        stop = min(start + PART, columns)
        part_KC = np.zeros((packing.blocks, stop - start), np.int64)
        for block, row_C in enumerate(part_KC):
            held = vector_L[block * columns :][start:stop]
            row_C[: min(len(held), max(0, len(vector_L) - block * columns - start))] = held
        yield from_integers(part_KC)


def extract_vector_share(dealing: SharingScheme, box_B: Elements) -> Secret:
    """The part of a box that is still needed for the sum."""
    return Secret(to_bytes(box_B[: dealing.columns]))


def compute_products(
    dealing: SharingScheme,
    boxes: Mapping[bytes, Elements],
    proofs: Mapping[bytes, Elements],
    agreement: bytes,
    challenge: bytes,
) -> Products:
    """What a holder answers, given its boxes from all dealers; as ``products_read``."""
    return stream_products(
        dealing, {dealer: make_element_reader(box_B) for dealer, box_B in boxes.items()}, proofs, agreement, challenge
    )


def stream_products(
    dealing: SharingScheme,
    boxes: Mapping[bytes, ElementReader],
    proofs: Mapping[bytes, Elements],
    agreement: bytes,
    challenge: bytes,
) -> Products:
    """What a holder answers, reading its boxes once, ``PART`` columns of all after the other.

    Args:
        boxes: by dealer, where its box is read from.
        proofs: of the same dealers; none where nothing is proved.
        agreement: the deals agreed on.
        challenge: 32 public bytes that no dealer knew when it dealt or proved.
    """
    dealers = sorted(boxes)
    n = len(dealers)
    masking = [dealer for dealer in dealing.mask_dealers if dealer in boxes]
    gram_NN, degrees_N = np.zeros((n, n), np.uint64), np.zeros(n, np.uint64)
    projected_NR = np.zeros((n, PROJECTIONS), np.uint64)
    projecting, degrees = challenge_stream(agreement, b"projections"), challenge_stream(challenge, b"degrees")
    for shares_NC in iter_share_chunks(boxes, dealers, dealing.columns):
        gram_NN = add(gram_NN, inner_products(shares_NC, shares_NC))
        degrees_N = add(degrees_N, combine_randomly(shares_NC, degrees))
        if dealing.width:
            projected_NR = add(projected_NR, project_rows(shares_NC, projecting))
    tests_NT = np.stack([boxes[dealer](dealing.num_tests) for dealer in dealers])
    masks_ZA = np.stack([boxes[dealer](dealing.num_masks + 1) for dealer in masking])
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
    """What a holder answers for the sum of the selected vectors, L elements."""
    held = {site: make_element_reader(from_bytes(shares[site].reveal_bytes(), dealing.columns)) for site in weights}
    return np.hstack(list(stream_sum_share(dealing, held, weights)))


def stream_sum_share(
    dealing: SharingScheme, boxes: Mapping[bytes, ElementReader], weights: Mapping[bytes, int]
) -> Iterator[Elements]:
    """The same, ``PART`` columns after the other."""
    sites = sorted(weights)
    weights_N = np.array([weights[site] for site in sites])
    for shares_NC in iter_share_chunks(boxes, sites, dealing.columns):
        yield sum_shares(shares_NC, weights_N)


def make_element_reader(elements: Elements) -> ElementReader:
    """Reads elements that are in memory."""
    at = 0

    def take(count: int) -> Elements:
        nonlocal at
        at += count
        return elements[at - count : at]

    return take


def iter_share_chunks(
    boxes: Mapping[bytes, ElementReader], dealers: Sequence[bytes], columns: int
) -> Iterator[Elements]:
    """The shares in the boxes of these dealers, N x C: ``PART`` columns of all after the other."""
    for start in range(0, columns, PART):
        yield np.stack([boxes[dealer](min(PART, columns - start)) for dealer in dealers])


def pair_indices(dealing: SharingScheme, dealers: Sequence[bytes]) -> list[int]:
    """Where the pairs of these dealers are among the pairs of all members, both as ``np.triu_indices`` has them."""
    places, n = dealing.indices(dealers), len(dealing.members)
    rows = [a * n - a * (a - 1) // 2 - a for a in range(n)]
    return [rows[a] + b for i, a in enumerate(places) for b in places[i:]]


def challenge_stream(challenge: bytes, what: bytes) -> Stream:
    """The public stream of one test."""
    return stream(Secret(hashlib.sha256(challenge + what).digest()))
