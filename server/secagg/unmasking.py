"""From a session whose shares have come to what a rule combines: one mean of those in the sum, or one of each group.

Shape suffixes: D trainable values, N means.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from ...aggregators.buffers import choose_buffer_combination
from ...aggregators.decision import Combination, Decision, WeightedSum
from ...aggregators.registry import aggregator_for
from ...core.files import atomic_write, storage_errors
from ...layout import Layout
from ...plan import Plan
from ...privacy.mechanisms.central_dp import expected_sites
from ...privacy.secagg.crypto.prg import Words
from ...privacy.secagg.server.groups import GroupServer, recover_group_masks, unmask_groups
from ...privacy.secagg.server.share_phases import SharingServer
from ...privacy.secagg.server.share_reconstruction import reconstruct_sums, recover_selected_masks, unmask_selected
from ...privacy.secagg.server.unmasking import UnmaskedSum, recover_masks, unmask_sum
from ..model_update.combine import map_trainable_rows
from ..model_update.selection import draw_seed, explain_exclusion, get_score
from ..model_update.update_file import UpdateFile
from ..notice_sources.precision import COUNTERS_KEPT, check_norms, check_sum
from ..storage.records import Notice, UpdateScore
from .selection import apply_session_f, compute_site_weights, evaluate_rule, make_group_combination
from .state import SumState, get_uploaders, uses_shares

BLOCK_VALUES = 1 << 18


@dataclass(frozen=True, slots=True)
class UnmaskedAggregate:
    """What a session has come to.

    Attributes:
        means: the mean of each sum, as if one site had sent it.
        combination: how they are combined.
        judged: what became of each site that sent a masked update, by id; its round is filled in later.
        buffers: how the floating buffers of the means are combined; None for ``combination``.
        notices: where the result may differ from that of plain aggregation.
    """

    means: tuple[UpdateFile, ...]
    combination: Combination
    judged: Mapping[bytes, UpdateScore]
    buffers: Combination | None = None
    notices: tuple[Notice, ...] = ()


def require_unmaskable(state: SumState) -> None:
    """Raise SecureSumFailed unless the shares revealed take the masks off."""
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
    state: SumState,
    plan: Plan,
    round: int,
    row: Callable[[bytes], Path],
    layout: Layout,
    out: Callable[[str], Path],
    whole: float = 1.0,
) -> UnmaskedAggregate:
    """Add up masked words, take the masks off, and let the plan's rule decide about what the server then sees.

    Args:
        state: of a session whose last phase is over.
        plan: the run's.
        round: its round.
        row: where a site's masked words are, by its id.
        layout: of the model.
        out: where a mean of a name appears.
        whole: what the mean of those in the sum weighs; the rest is that of no update at all.

    Raises:
        SecureSumFailed: shares are missing or wrong, or the sum is not of what was judged.
        FoedusError: as the rule.
        StoreError: a file could not be read or written.
    """
    notices = list(check_norms(state)) if isinstance(state, SharingServer) else []
    if layout.num_counters and plan.aggregator.buffers != "local":
        notices.append(COUNTERS_KEPT)

    def write(name: str, total: UnmaskedSum) -> UpdateFile:
        mean, norm = _write_mean(total, layout, out(name))
        notices.extend(check_sum(plan, state.descriptor, total, norm))
        return mean

    opened = _open(state, apply_session_f(state.descriptor, plan), round, row, write, whole)
    return replace(opened, notices=tuple(notices))


def _open(
    state: SumState,
    plan: Plan,
    round: int,
    row: Callable[[bytes], Path],
    write: Callable[[str, UnmaskedSum], UpdateFile],
    whole: float,
) -> UnmaskedAggregate:
    session = state.descriptor

    def words(site: bytes) -> Words:
        with storage_errors(f"reading {row(site)}"):
            return np.memmap(row(site), session.ring.unsigned, "r", shape=(session.num_words,))

    alike = {site: UpdateScore(round, weight=None, score=None) for site in get_uploaders(state)}
    match state:
        case GroupServer():
            groups = {
                place: (write(f"group-{place}", total), total.survivors)
                for place, total in unmask_groups(state, recover_group_masks(state), words)
            }
            digests = [one.body.hex() for group in state.left.values() for _, one in sorted(group.masked.items())]
            return _by_groups(plan, round, groups, alike, draw_seed(session.run, round, digests))
        case SharingServer() if session.in_groups:
            return _by_selected_groups(state, plan, round, alike, write)
        case SharingServer() if uses_shares(state):
            decision = _decision(state, plan)
            whole, (total,) = float(compute_site_weights(decision).sum()), reconstruct_sums(state)
            judged = alike | _selection(state, plan, round, decision, whole)
        case SharingServer():
            opening = recover_selected_masks(state)
            total = unmask_selected(state, opening, ((site, words(site)) for site in opening.survivors))
            judged = alike | _selection(state, plan, round, _decision(state, plan), whole)
        case _:
            opening = recover_masks(state)
            total = unmask_sum(session, opening, ((site, words(site)) for site in opening.survivors))
            judged = alike
            if plan.site_privacy is not None:  # the mean is divided by a public number, whoever is in the sum
                whole = total.total_weight / expected_sites(plan)
    return UnmaskedAggregate((write("sum", total),), WeightedSum(np.array([whole])), judged)


def _by_groups(
    plan: Plan,
    round: int,
    groups: Mapping[int, tuple[UpdateFile, tuple[bytes, ...]]],
    alike: Mapping[bytes, UpdateScore],
    seed: int,
) -> UnmaskedAggregate:
    """The rule sees one mean a group. What it makes of one is not held against those in it: it may be one of them."""
    means = tuple(mean for mean, _ in groups.values())
    aggregator = aggregator_for(plan.aggregator)
    decision = aggregator.decide(map_trainable_rows(list(means)), np.ones(len(means)), seed=seed)
    judged = dict(alike)
    for index, (_, sites) in enumerate(groups.values()):
        weight = None if decision.weights_N is None else float(decision.weights_N[index]) / len(sites)
        if index not in decision.selected:
            weight = 0.0
        judged |= dict.fromkeys(sites, UpdateScore(round, weight, get_score(decision, index)))
    return UnmaskedAggregate(
        means, decision.combination, judged, choose_buffer_combination(aggregator, decision, len(means))
    )


def _by_selected_groups(
    state: SharingServer,
    plan: Plan,
    round: int,
    alike: Mapping[bytes, UpdateScore],
    written: Callable[[str, UnmaskedSum], UpdateFile],
) -> UnmaskedAggregate:
    """Bulyan: its first stage has selected, and its second is over one mean a group, in which no site has a weight."""
    assert state.candidates is not None  # noqa: S101  (as below)
    decision = _decision(state, plan)
    means = tuple(written(f"group-{place}", total) for place, total in enumerate(reconstruct_sums(state)))
    combination = make_group_combination(plan, state.candidates, decision, len(means))
    return UnmaskedAggregate(means, combination, {**alike, **_selection(state, plan, round, decision, None)})


def _decision(state: SharingServer, plan: Plan) -> Decision:
    assert state.candidates is not None  # noqa: S101  (there is no last phase without a selection)
    return evaluate_rule(plan, state.descriptor, state.candidates)


def _selection(
    state: SharingServer, plan: Plan, round: int, decision: Decision, whole: float | None
) -> dict[bytes, UpdateScore]:
    """What became of the sites judged; those selected weigh ``whole`` together, None where there are no weights."""
    judged = state.candidates
    assert judged is not None  # noqa: S101  (as above)
    found = {site: UpdateScore(round, 0.0, None, reason) for site, reason in judged.refused.items()}
    for index, site in enumerate(judged.sites):
        score = get_score(decision, index)
        if index in decision.selected:
            weight = None if whole is None else whole * state.weights.get(site, 0) / sum(state.weights.values())
            found[site] = UpdateScore(round, weight, score)
        else:
            reason = explain_exclusion(plan.aggregator.name, decision, index)
            found[site] = UpdateScore(round, 0.0, score, reason)
    return found


def _write_mean(total: UnmaskedSum, layout: Layout, out: Path) -> tuple[UpdateFile, float]:
    """Write the mean of a sum as an update file; return it and the norm of its trainable part."""
    divisor, squared = total.scale * total.total_weight, 0.0
    with atomic_write(out, durable=False) as file:
        for start in range(0, len(total.sum_D), BLOCK_VALUES):
            mean_C = total.sum_D[start : start + BLOCK_VALUES] / divisor
            file.write(mean_C.astype("<f4").data)
            squared += float(np.einsum("c,c", mean_C, mean_C))
        if total.trailer is not None and total.trailer.buffer_sum_F.size:
            file.write((total.trailer.buffer_sum_F / total.total_weight).astype("<f4").data)
        else:
            file.write(bytes(4 * layout.num_buffers))
        # No sum carries counters. They are combined by their maximum, so this value keeps those of the model.
        file.write(np.full(layout.num_counters, np.iinfo(np.int64).min, "<i8").tobytes())
    return UpdateFile.open(out, layout), math.sqrt(squared)
