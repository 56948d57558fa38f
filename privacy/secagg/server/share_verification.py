"""From the holders' answers to what a rule decides by: first who dealt or answers falsely, then the distances.

Shape suffixes: H holders who answered, N dealers, A pairs of them, P points, the last of them the origin.

Who lies, where a dealer and a holder contradict each other: a site against a site, and no secret is shown to tell.

A holder could prove itself by showing what it was dealt. But the server alone says that there is a contradiction, and
T + 1 holders who believed it would have shown a sketch. So nothing is shown, and both sites are left out of the round:
at least one of them lies, and each liar takes at most one honest site with it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace

import numpy as np
import numpy.typing as npt

from ...sharing.dealer_checks import DealerCheck, check_degrees, check_masks, check_norms
from ...sharing.field import Integers, Stream
from ...sharing.gram import decode_gram
from ...sharing.packing import Packing
from ...sharing.selection import find_implausible, squared_distances
from ...sharing.sketches import MAX_SQUARED_NORM, find_over_norm, squared_unit
from ..abort import AbortCode, abort
from ..protocol.checks import require_enough
from ..protocol.dealing import SharingScheme, pair_indices
from ..protocol.share_messages import Products


@dataclass(frozen=True, slots=True)
class DisputeResult:
    """Whom to leave out.

    Attributes:
        liars: sites that lie for certain, if no more than E do.
        pairs: two sites each, no site twice, of which at least one lies.
    """

    faulty: frozenset[bytes]
    pairs: tuple[tuple[bytes, bytes], ...]

    @property
    def excluded(self) -> frozenset[bytes]:
        """All of them."""
        return self.faulty | {site for pair in self.pairs for site in pair}

    @property
    def num_faulty(self) -> int:
        """How many of them lie at least."""
        return len(self.faulty) + len(self.pairs)


def resolve_disputes(
    liars: Collection[bytes], contradictions: Collection[tuple[bytes, bytes]], most: int
) -> DisputeResult:
    """Settle contradictions between two sites of which one lies.

    Who is contradicted by more sites than can lie, lies itself. What is left is matched: taken in order, two sites at
    a time. No contradiction remains between sites that are both left in.

    Args:
        liars: sites found to lie by other means.
        contradictions: pairs of a dealer and a holder; a site that contradicts itself lies.
        most: E, so many sites may lie.
    """
    sure = set(liars) | {dealer for dealer, holder in contradictions if dealer == holder}
    while True:
        left = sorted(pair for pair in contradictions if not sure & set(pair))
        against: dict[bytes, set[bytes]] = {}
        for one, other in left:
            against.setdefault(one, set()).add(other)
            against.setdefault(other, set()).add(one)
        found = {site for site, others in against.items() if len(others) > most - len(sure)}
        if not found or len(sure) > most:
            break
        sure |= found
    pairs: list[tuple[bytes, bytes]] = []
    matched: set[bytes] = set()
    for pair in left:
        if not matched & set(pair):
            pairs.append(pair)
            matched |= set(pair)
    return DisputeResult(frozenset(sure), tuple(pairs))


@dataclass(frozen=True, slots=True, eq=False)
class Candidates:
    """What a rule may choose from.

    Attributes:
        sites: those whose sketches, or updates, are worth a look, sorted: N.
        squared_PP: the squared distances between their updates and to no update at all (the last row), float64, in
            whole steps squared, as ``aggregators.geometry.Geometry`` takes them; infinite where none can be.
        refused: why each other dealer must not be selected.
        num_liars: how many of those refused lie for certain; of two that contradict each other, one does.
        holders: whose answers are used from here on.
        packing: how their answers are decoded: with as many liars as are still to be expected.
    """

    sites: tuple[bytes, ...]
    squared_PP: npt.NDArray[np.float64] = field(repr=False)
    refused: Mapping[bytes, str]
    num_faulty: int
    holders: tuple[bytes, ...]
    packing: Packing


def verify_products(
    dealing: SharingScheme,
    dealers: tuple[bytes, ...],
    answers: Mapping[bytes, Products],
    *,
    byzantine: int,
    shift: int | None,
    bound: int,
    draw: Stream,
) -> Candidates:
    """Find who lied, decode the products of the others' sketches, and take them for what they are worth.

    Args:
        dealing: how sketches were dealt.
        dealers: whose sketches the answers are about, sorted.
        answers: by holder.
        byzantine: f.
        shift: r, bits that every sketch has lost; None where whole updates were shared, and proved short.
        bound: B, the greatest norm of an update in steps.
        draw: private randomness of the server, the same if it judges again.

    Raises:
        SecureSumFailed: "too-few" answers; "bad-dealer": masks are wrong, so that nothing can be decoded before they
            are dealt anew without the sites blamed; "undecodable": more than E sites lie.
    """
    require_enough(len(answers), dealing.packing.answers_needed, "sites have answered")
    outcome = _settled(dealing, dealers, answers)
    kept = [dealer for dealer in dealers if dealer not in outcome.excluded]
    holders = tuple(holder for holder in sorted(answers) if holder not in outcome.excluded)
    # Each contradiction costs two answers and one liar, each liar one and one: what is left suffices.
    packing = replace(dealing.packing, max_faulty=dealing.packing.max_faulty - outcome.num_faulty)
    among = SharingScheme(dealers, packing, dealing.length, ())
    answers_HA = np.stack([answers[holder].products_A for holder in holders])[:, pair_indices(among, kept)]
    found = decode_gram(packing, len(kept), dealing.indices(holders), answers_HA, draw)
    if found is None:
        raise abort(
            AbortCode.UNDECODABLE, f"more than {dealing.packing.max_faulty} sites have dealt or answered falsely"
        )
    refused = _reasons(outcome)
    lying = {dealing.members[place] for place in found.faulty}
    refused |= dict.fromkeys(lying, "it has answered falsely about products")
    limit, unit = (bound**2, 1.0) if shift is None else (MAX_SQUARED_NORM, squared_unit(shift))
    for reason, found_at in _worthless(found.gram_NN, byzantine, shift, bound):
        refused |= {kept[place]: reason for place in found_at if kept[place] not in refused}
    places = [place for place, dealer in enumerate(kept) if dealer not in refused]
    certain = refused.keys() - outcome.excluded
    return Candidates(
        tuple(kept[place] for place in places),
        squared_distances(found.gram_NN[np.ix_(places, places)], limit, unit),
        {site: reason for site, reason in refused.items() if site in dealers},
        outcome.num_faulty + len(certain),
        tuple(holder for holder in holders if holder not in lying),
        replace(packing, max_faulty=packing.max_faulty - len(lying)),
    )


def _worthless(
    gram_NN: Integers, byzantine: int, shift: int | None, bound: int
) -> tuple[tuple[str, tuple[int, ...]], ...]:
    """The dealers whose products say that they have dealt no update within the bound, by reason.

    Products of updates that were proved short are exact, so that their squares say it all.
    """
    long = "its update is longer than the clip norm allows"
    if shift is None:
        return ((long, find_implausible(gram_NN, bound**2, 0)),)
    others = max(0, len(gram_NN) - byzantine - 1)
    strange = "its products with other sketches are none that sketches have"
    return (strange, find_implausible(gram_NN, MAX_SQUARED_NORM, others)), (long, find_over_norm(gram_NN, shift, bound))


def _settled(dealing: SharingScheme, dealers: tuple[bytes, ...], answers: Mapping[bytes, Products]) -> DisputeResult:
    holders, packing = sorted(answers), dealing.packing
    places = dealing.indices(holders)
    masking = [dealer for dealer in dealing.mask_dealers if dealer in dealers]
    short = DealerCheck((), ())
    if dealing.width:
        short = check_norms(packing, places, np.stack([answers[holder].short_S for holder in holders]))
    degrees = check_degrees(packing, places, np.stack([answers[holder].degrees_N for holder in holders]))
    masks = check_masks(packing, places, np.stack([answers[holder].masks_Z for holder in holders]))
    about_shares, about_masks = (
        {(those[dealer], dealing.members[holder]) for dealer, holder in disputes}
        for those, disputes in ((dealers, (*degrees.disputes, *short.disputes)), (masking, masks.disputes))
    )
    bad_masks = [masking[place] for place in masks.bad]
    bad = {*bad_masks, *(dealers[place] for place in (*degrees.bad, *short.bad))}
    outcome = resolve_disputes(bad, about_shares | about_masks, packing.max_faulty)
    if outcome.num_faulty > packing.max_faulty:
        raise abort(AbortCode.UNDECODABLE, f"more than {packing.max_faulty} sites have dealt or answered falsely")
    if bad_masks:
        raise abort(AbortCode.BAD_DEALER, "masks do not add up; the round is tried again without a site", bad_masks)
    if any(holder not in outcome.excluded for _, holder in about_masks):
        # A dealer left out still has its masks in every answer; here they are wrong in answers that are left in.
        reason = "masks are not what all holders say; of the sites named, at least every other one lies"
        raise abort(
            AbortCode.BAD_DEALER, f"{reason}, and the round is tried again without them", sorted(outcome.excluded)
        )
    return outcome


def _reasons(outcome: DisputeResult) -> dict[bytes, str]:
    reasons = dict.fromkeys(outcome.faulty, "what it has dealt or answered contradicts all others")
    for one, other in outcome.pairs:
        for site, against in ((one, other), (other, one)):
            reasons[site] = f"it and site {against.hex()} contradict each other, so that one of them lies"
    return reasons
