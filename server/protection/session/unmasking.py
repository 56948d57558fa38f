"""The last step of secure aggregation: remove the masks to obtain one mean update, or one per group of sites.

Shape suffixes: D trainable values, C values of one block, F floating buffer values, N means.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from ....aggregators.buffers import choose_buffer_combination
from ....aggregators.decision import Combination, Decision, WeightedSum
from ....aggregators.registry import aggregator_for
from ....core.files import atomic_write, storage_errors
from ....models.layout import Layout
from ....plan import Plan
from ....privacy.mechanisms.central_dp import expected_sites
from ....privacy.secagg.crypto.prg import Words
from ....privacy.secagg.frozen.server.groups import GroupServer, recover_group_masks, unmask_groups
from ....privacy.secagg.frozen.server.share_phases import SharingServer
from ....privacy.secagg.frozen.server.share_reconstruction import (
    reconstruct_sums,
    recover_selected_masks,
    unmask_selected,
)
from ....privacy.secagg.parameters.descriptor import SessionDescriptor
from ....privacy.secagg.parameters.fixed_point import Limit
from ....privacy.secagg.parameters.narrow_words import Ranges
from ....privacy.secagg.server.unmasking import UnmaskedSum, recover_masks, unmask_sum
from ...model_update.combine import map_trainable_rows
from ...model_update.selection import draw_seed, explain_exclusion, get_score
from ...model_update.update_file import UpdateFile
from ...monitoring.notice_sources.precision import COUNTERS_KEPT, check_norms, check_sum
from ...storage.records import Notice, UpdateScore
from .selection import apply_session_f, compute_site_weights, evaluate_rule, make_group_combination
from .state import SecAggState, get_uploaders, uses_shares

BLOCK_VALUES = 1 << 18


@dataclass(frozen=True, slots=True)
class UnmaskedAggregate:
    """The result of a session.

    Attributes:
        means: The mean of each sum, as an update file.
        combination: The combination of the means.
        scores: The weight and score of each site that uploaded, by id.
        buffers: The combination for floating buffers. Defaults to ``combination``.
        notices: Warnings that the result may differ from plain aggregation.
        total_weight: The weight of the sites in the means that the combination uses.
        clipped: Whether a site scaled its update down or clamped a value.
    """

    means: tuple[UpdateFile, ...]
    combination: Combination
    scores: Mapping[bytes, UpdateScore]
    buffers: Combination | None = None
    notices: tuple[Notice, ...] = ()
    total_weight: int = 0
    clipped: bool = False


def require_unmaskable(state: SecAggState) -> None:
    """Raise ``SecureSumFailed`` unless the revealed shares suffice to unmask the sum."""
    match state:
        case GroupServer():
            recover_group_masks(state)
        case SharingServer() if uses_shares(state):
            reconstruct_sums(state)
        case SharingServer():
            recover_selected_masks(state)
        case _:
            recover_masks(state)


def unmask_means(
    state: SecAggState,
    plan: Plan,
    round: int,
    row: Callable[[bytes], Path],
    layout: Layout,
    out: Callable[[str], Path],
    scale: float = 1.0,
) -> UnmaskedAggregate:
    """Sum and unmask the uploads, and apply the plan's rule to the result.

    Args:
        state: A session whose last phase has ended.
        row: Maps a site id to the path of its masked vector.
        out: Maps the name of a mean to its output path.
        scale: The factor applied to the mean.

    Raises:
        SecureSumFailed: Shares are missing or invalid, or the sum does not match the updates that were scored.
        FoedusError: The rule fails, or a file cannot be read or written.
    """
    notices = list(check_norms(state)) if isinstance(state, SharingServer) else []
    if layout.num_counters and plan.aggregator.buffers != "local":
        notices.append(COUNTERS_KEPT)

    weights: list[int] = []
    limits: set[Limit] = set()

    def write(name: str, total: UnmaskedSum) -> UpdateFile:
        weights.append(total.total_weight)
        limits.update(total.trailer.limits if total.trailer else ())
        mean, norm = _write_mean(total, layout, out(name))
        notices.extend(check_sum(plan, state.descriptor, total, norm))
        return mean

    aggregate = _unmask(state, apply_session_f(state.descriptor, plan), round, row, write, scale)
    total_weight = sum(weights[index] for index in aggregate.combination.used)
    return replace(aggregate, notices=tuple(notices), total_weight=total_weight, clipped=bool(limits - {Limit.WEIGHT}))


def _unmask(
    state: SecAggState,
    plan: Plan,
    round: int,
    row: Callable[[bytes], Path],
    write: Callable[[str, UnmaskedSum], UpdateFile],
    scale: float,
) -> UnmaskedAggregate:
    session = state.descriptor

    def read(site: bytes, ranges: Ranges = ()) -> Words:
        return read_vector(session, row(site), ranges)

    unscored = {site: UpdateScore(round, weight=None, score=None) for site in get_uploaders(state)}
    match state:
        case GroupServer():
            groups = {
                group_id: (write(f"group-{group_id}", total), total.survivors)
                for group_id, total in unmask_groups(state, recover_group_masks(state), read)
            }
            digests = [one.body.hex() for group in state.left.values() for _, one in sorted(group.masked.items())]
            return _aggregate_groups(plan, round, groups, unscored, draw_seed(session.run, round, digests))
        case SharingServer() if session.in_groups:
            return _aggregate_selected_groups(state, plan, round, unscored, write)
        case SharingServer() if uses_shares(state):
            decision = _decide(state, plan)
            scale, (total,) = float(compute_site_weights(decision).sum()), reconstruct_sums(state)
            scores = unscored | _score_candidates(state, plan, round, decision, scale)
        case SharingServer():
            masks = recover_selected_masks(state)
            total = unmask_selected(state, masks, ((site, read(site)) for site in masks.survivors))
            scores = unscored | _score_candidates(state, plan, round, _decide(state, plan), scale)
        case _:
            masks = recover_masks(state)
            total = unmask_sum(session, masks, ((site, read(site, masks.ranges)) for site in masks.survivors))
            scores = unscored
            if plan.site_privacy is not None:  # central DP divides by the expected, public number of sites
                scale = total.total_weight / expected_sites(plan)
    return UnmaskedAggregate((write("sum", total),), WeightedSum(np.array([scale])), scores)


def _aggregate_groups(
    plan: Plan,
    round: int,
    groups: Mapping[int, tuple[UpdateFile, tuple[bytes, ...]]],
    unscored: Mapping[bytes, UpdateScore],
    seed: int,
) -> UnmaskedAggregate:
    """Apply the rule to the group means. Members of an excluded group keep their reputation: most may be honest."""
    means = tuple(mean for mean, _ in groups.values())
    aggregator = aggregator_for(plan.aggregator)
    decision = aggregator.decide(map_trainable_rows(list(means)), np.ones(len(means)), seed=seed)
    scores = dict(unscored)
    for index, (_, sites) in enumerate(groups.values()):
        weight = None if decision.weights_N is None else float(decision.weights_N[index]) / len(sites)
        if index not in decision.selected:
            weight = 0.0
        scores |= dict.fromkeys(sites, UpdateScore(round, weight, get_score(decision, index)))
    return UnmaskedAggregate(
        means, decision.combination, scores, choose_buffer_combination(aggregator, decision, len(means))
    )


def _aggregate_selected_groups(
    state: SharingServer,
    plan: Plan,
    round: int,
    unscored: Mapping[bytes, UpdateScore],
    written: Callable[[str, UnmaskedSum], UpdateFile],
) -> UnmaskedAggregate:
    """Apply Bulyan's second stage to the group means. It is coordinate-wise, so sites have no weights."""
    assert state.candidates is not None  # noqa: S101  (there is no last phase without a selection)
    decision = _decide(state, plan)
    means = tuple(written(f"group-{group_id}", total) for group_id, total in enumerate(reconstruct_sums(state)))
    combination = make_group_combination(plan, state.candidates, decision, len(means))
    return UnmaskedAggregate(means, combination, {**unscored, **_score_candidates(state, plan, round, decision, None)})


def _decide(state: SharingServer, plan: Plan) -> Decision:
    assert state.candidates is not None  # noqa: S101  (there is no last phase without a selection)
    return evaluate_rule(plan, state.descriptor, state.candidates)


def _score_candidates(
    state: SharingServer, plan: Plan, round: int, decision: Decision, scale: float | None
) -> dict[bytes, UpdateScore]:
    """Return the candidates' scores. The selected sites' weights sum to ``scale``, or are None if it is None."""
    candidates = state.candidates
    assert candidates is not None  # noqa: S101  (as above)
    found = {site: UpdateScore(round, 0.0, None, reason) for site, reason in candidates.refused.items()}
    for index, site in enumerate(candidates.sites):
        score = get_score(decision, index)
        if index in decision.selected:
            weight = None if scale is None else scale * state.weights.get(site, 0) / sum(state.weights.values())
            found[site] = UpdateScore(round, weight, score)
        else:
            reason = explain_exclusion(plan.aggregator.name, decision, index)
            found[site] = UpdateScore(round, 0.0, score, reason)
    return found


def read_vector(session: SessionDescriptor, path: Path, ranges: Ranges = ()) -> Words:
    """Map a site's masked vector into memory."""
    with storage_errors(f"reading {path}"):
        return np.memmap(path, session.ring.unsigned, "r", shape=(session.count_words(ranges),))


def _write_mean(total: UnmaskedSum, layout: Layout, out: Path) -> tuple[UpdateFile, float]:
    """Write the mean of a sum as an update file; return it and the norm of its trainable part."""
    divisor, squared = total.scale * total.total_weight, 0.0
    with atomic_write(out, durable=False) as file:
        for start in range(0, len(total.sum_D), BLOCK_VALUES):
            mean_C = total.sum_D[start : start + BLOCK_VALUES] / divisor
            file.write(mean_C.astype("<f4").data)
            squared += float(np.einsum("c,c", mean_C, mean_C))
        sum_F = np.zeros(0) if total.trailer is None else total.trailer.buffer_sum_F
        file.write((sum_F / total.total_weight).astype("<f4").tobytes())
        file.write(bytes(4 * (layout.num_buffers - sum_F.size)))  # buffers that stay at the sites
        # No sum carries counters. They are combined by their maximum, so this value keeps those of the model.
        file.write(np.full(layout.num_counters, np.iinfo(np.int64).min, "<i8").tobytes())
    return UpdateFile.open(out, layout), math.sqrt(squared)
