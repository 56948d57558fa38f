"""Robust secure aggregation: exclude sites that sent wrong shares, then decode the distances between updates.

Each site (as "dealer") secret-shares its update, or a random projection of it ("sketch"), among all sites ("holders").
Holders respond with shares of all pairwise inner products and of consistency checks. At most E sites may be faulty.

A wrong response may be the dealer's or the holder's fault. This dispute is resolved without revealing the share, since
the server could invent enough disputes to reconstruct a vector. Instead, both sites are excluded from the
round. At least one of them is faulty, so each faulty site removes at most one honest site.

Shape suffixes: H responding holders, N dealers, A pairs of them, P = N + 1 points (the updates and the origin),
S norm proofs, Z dealers that also supply masks for the inner products.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace

import numpy as np
import numpy.typing as npt

from ....privacy.secagg.abort import AbortCode, abort
from ....privacy.secagg.protocol.checks import require_enough
from ..protocol.dealing import SharingScheme, pair_indices
from ..protocol.share_messages import Products
from ..sharing.dealer_checks import DealerCheck, check_degrees, check_masks, check_norms
from ..sharing.field import Integers, Stream
from ..sharing.gram import decode_gram
from ..sharing.packing import Packing
from ..sharing.selection import find_implausible, squared_distances
from ..sharing.sketches import MAX_SQUARED_NORM, find_over_norm, squared_unit


@dataclass(frozen=True, slots=True)
class DisputeResult:
    """Sites to exclude after the dealer checks.

    Attributes:
        faulty: sites that are certainly faulty, provided that at most E sites are.
        pairs: disjoint pairs of sites, each with at least one faulty member.
    """

    faulty: frozenset[bytes]
    pairs: tuple[tuple[bytes, bytes], ...]

    @property
    def excluded(self) -> frozenset[bytes]:
        """Faulty sites and both members of every pair."""
        return self.faulty | {site for pair in self.pairs for site in pair}

    @property
    def num_faulty(self) -> int:
        """Lower bound on the number of faulty sites among the excluded."""
        return len(self.faulty) + len(self.pairs)


def resolve_disputes(
    faulty: Collection[bytes], contradictions: Collection[tuple[bytes, bytes]], most: int
) -> DisputeResult:
    """Choose sites to exclude so that no dispute remains among the rest.

    A site in dispute with more sites than can still be faulty is faulty itself. The remaining disputes are covered by a
    greedy maximal matching, in sorted order.

    Args:
        faulty: sites already known to be faulty.
        contradictions: disputed (dealer, holder) pairs. A site in dispute with itself is faulty.
        most: E, the maximum number of faulty sites.
    """
    certain = set(faulty) | {dealer for dealer, holder in contradictions if dealer == holder}
    while True:
        left = sorted(pair for pair in contradictions if not certain & set(pair))
        against: dict[bytes, set[bytes]] = {}
        for one, other in left:
            against.setdefault(one, set()).add(other)
            against.setdefault(other, set()).add(one)
        found = {site for site, others in against.items() if len(others) > most - len(certain)}
        if not found or len(certain) > most:
            break
        certain |= found
    pairs: list[tuple[bytes, bytes]] = []
    matched: set[bytes] = set()
    for pair in left:
        if not matched & set(pair):
            pairs.append(pair)
            matched |= set(pair)
    return DisputeResult(frozenset(certain), tuple(pairs))


@dataclass(frozen=True, slots=True, eq=False)
class Candidates:
    """Verified input of the selection rule.

    Attributes:
        sites: the N dealers that passed all checks, sorted.
        squared_PP: squared distances among their updates and the origin (last row), in squared quantisation steps, for
            ``aggregators.geometry.Geometry``. Implausible distances are infinite.
        refused: the reason for rejecting each other dealer.
        num_faulty: a lower bound on the faulty sites among the rejected. A disputed pair counts as one.
        holders: the sites whose responses are used from now on.
        packing: the decoding parameters, with E reduced by the faulty holders already excluded.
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
    """Exclude faulty sites, decode the Gram matrix of the others, and reject implausible vectors.

    Args:
        dealing: the session's secret-sharing parameters.
        dealers: the sorted dealers that the responses cover.
        answers: the responses, by holder.
        shift: the low bits dropped from every sketch value; None for full updates, which have norm proofs.
        bound: the L2 norm bound of a quantised update.
        draw: the server's private randomness, which must be the same on replay.

    Raises:
        SecureSumFailed: "too-few" responses; "bad-dealer" if product masks are wrong, which requires a retry without
            the blamed sites; or "undecodable" if more than E sites are faulty.
    """
    require_enough(
        len(answers),
        dealing.packing.answers_needed,
        "sites have sent their secret shares of the updates' inner products",
    )
    outcome = _check_dealers(dealing, dealers, answers)
    kept = [dealer for dealer in dealers if dealer not in outcome.excluded]
    holders = tuple(holder for holder in sorted(answers) if holder not in outcome.excluded)
    # A disputed pair costs two responses and a faulty site one. Each lowers E by one, so enough responses remain.
    packing = replace(dealing.packing, max_faulty=dealing.packing.max_faulty - outcome.num_faulty)
    scheme = SharingScheme(dealers, packing, dealing.length, ())
    answers_HA = np.stack([answers[holder].products_A for holder in holders])[:, pair_indices(scheme, kept)]
    found = decode_gram(packing, len(kept), dealing.indices(holders), answers_HA, draw)
    if found is None:
        raise abort(
            AbortCode.UNDECODABLE,
            f"more than {dealing.packing.max_faulty} sites sent wrong shares, too many for secure aggregation to "
            "correct",
        )
    refused = _explain_exclusions(outcome)
    faulty = {dealing.members[index] for index in found.faulty}
    refused |= dict.fromkeys(faulty, "it sent wrong shares of the inner products between updates")
    limit, unit = (bound**2, 1.0) if shift is None else (MAX_SQUARED_NORM, squared_unit(shift))
    for reason, found_at in _find_invalid(found.gram_NN, byzantine, shift, bound):
        refused |= {kept[index]: reason for index in found_at if kept[index] not in refused}
    indices = [index for index, dealer in enumerate(kept) if dealer not in refused]
    certain = refused.keys() - outcome.excluded
    return Candidates(
        tuple(kept[index] for index in indices),
        squared_distances(found.gram_NN[np.ix_(indices, indices)], limit, unit),
        {site: reason for site, reason in refused.items() if site in dealers},
        outcome.num_faulty + len(certain),
        tuple(holder for holder in holders if holder not in faulty),
        replace(packing, max_faulty=packing.max_faulty - len(faulty)),
    )


def _find_invalid(
    gram_NN: Integers, byzantine: int, shift: int | None, bound: int
) -> tuple[tuple[str, tuple[int, ...]], ...]:
    """Return, by reason, the dealers whose inner products rule out an update within the norm bound.

    Inner products of full updates with norm proofs are exact, so checking their squared norms is enough.
    """
    over_norm = "its update exceeds the clip norm"
    if shift is None:
        return ((over_norm, find_implausible(gram_NN, bound**2, 0)),)
    others = max(0, len(gram_NN) - byzantine - 1)
    impossible = "its sketch has impossible inner products with other sketches"
    return (impossible, find_implausible(gram_NN, MAX_SQUARED_NORM, others)), (
        over_norm,
        find_over_norm(gram_NN, shift, bound),
    )


def _check_dealers(
    dealing: SharingScheme, dealers: tuple[bytes, ...], answers: Mapping[bytes, Products]
) -> DisputeResult:
    """Check the shares' polynomial degrees, the norm proofs and the masks, and return the sites to exclude."""
    holders, packing = sorted(answers), dealing.packing
    indices = dealing.indices(holders)
    mask_dealers = [dealer for dealer in dealing.mask_dealers if dealer in dealers]
    norms = DealerCheck((), ())
    if dealing.width:  # 0 without norm proofs
        norms = check_norms(packing, indices, np.stack([answers[holder].short_S for holder in holders]))
    degrees = check_degrees(packing, indices, np.stack([answers[holder].degrees_N for holder in holders]))
    masks = check_masks(packing, indices, np.stack([answers[holder].masks_Z for holder in holders]))
    share_disputes, mask_disputes = (
        {(sites[dealer], dealing.members[holder]) for dealer, holder in disputes}
        for sites, disputes in ((dealers, (*degrees.disputes, *norms.disputes)), (mask_dealers, masks.disputes))
    )
    bad_masks = [mask_dealers[index] for index in masks.bad]
    bad = {*bad_masks, *(dealers[index] for index in (*degrees.bad, *norms.bad))}
    outcome = resolve_disputes(bad, share_disputes | mask_disputes, packing.max_faulty)
    if outcome.num_faulty > packing.max_faulty:
        raise abort(
            AbortCode.UNDECODABLE,
            f"more than {packing.max_faulty} sites sent wrong shares, too many for secure aggregation to correct",
        )
    if bad_masks:
        raise abort(
            AbortCode.BAD_DEALER,
            "a site's masks for the secure distance computation do not sum to zero; retrying without that site",
            bad_masks,
        )
    if any(holder not in outcome.excluded for _, holder in mask_disputes):
        # An excluded dealer's masks are still part of every response, and here they corrupt a response in use.
        reason = (
            "senders and receivers disagree about the masks for the secure distance computation; at least half of "
            "the blamed sites are faulty"
        )
        raise abort(AbortCode.BAD_DEALER, f"{reason}; retrying without them", sorted(outcome.excluded))
    return outcome


def _explain_exclusions(outcome: DisputeResult) -> dict[bytes, str]:
    reasons = dict.fromkeys(outcome.faulty, "its secret shares are inconsistent with those of the other sites")
    for one, other in outcome.pairs:
        for site, against in ((one, other), (other, one)):
            reasons[site] = (
                f"it and site {against.hex()} contradict each other about a secret share, so at least one of them is "
                "faulty"
            )
    return reasons
