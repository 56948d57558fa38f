"""The last step of a session: unmask or reconstruct the sums, and apply the rule to their means."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping

import numpy as np

from ....aggregators.buffers import choose_buffer_combination
from ....aggregators.decision import Decision, WeightedSum
from ....aggregators.registry import aggregator_for
from ....plan import Plan
from ....privacy.secagg.crypto.prg import Words
from ....privacy.secagg.parameters.descriptor import Mode
from ....privacy.secagg.server.unmasking import UnmaskedSum
from ....server.model_update.combine import map_trainable_rows
from ....server.model_update.selection import draw_seed, explain_exclusion, get_score
from ....server.model_update.update_file import UpdateFile
from ....server.protection.session.unmasking import UnmaskedAggregate
from ....server.secagg_state.session_state import uses_shares
from ....server.storage.records import Notice, UpdateScore
from .groups import GroupServer, recover_group_masks, unmask_groups
from .selection import apply_session_f, compute_site_weights, evaluate_rule, make_group_combination
from .share_phases import SharingServer
from .share_reconstruction import reconstruct_sums, recover_selected_masks, unmask_selected

# A norm above this fraction of the clip norm counts as clipped. Sketches estimate norms to about 1.6%.
_CLIPPED_ABOVE = {Mode.SKETCH: 0.92, Mode.SHARES: 0.99}


def require_frozen_unmaskable(state: GroupServer | SharingServer) -> None:
    """Raise ``SecureSumFailed`` unless the revealed shares suffice to obtain the sums."""
    match state:
        case GroupServer():
            recover_group_masks(state)
        case SharingServer() if uses_shares(state):
            reconstruct_sums(state)
        case SharingServer():
            recover_selected_masks(state)


def unmask_frozen(
    state: GroupServer | SharingServer,
    plan: Plan,
    round: int,
    unscored: dict[bytes, UpdateScore],
    read: Callable[[bytes], Words],
    write: Callable[[str, UnmaskedSum], UpdateFile],
    scale: float,
) -> UnmaskedAggregate:
    """Complete ``unmask_means``. ``read`` maps a site's masked vector, and ``write`` stores the mean of a named sum."""
    session, plan = state.descriptor, apply_session_f(state.descriptor, plan)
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


def check_norms(state: SharingServer) -> Iterator[Notice]:
    """Report selected updates that reach the clip norm, in the modes ``sketch`` and ``shares``."""
    session, candidates = state.descriptor, state.candidates
    if candidates is None:
        return
    # squared_PP holds squared distances among P points. The last is the origin, so its row gives the squared norms.
    norms = [
        math.sqrt(max(0.0, squared)) / (session.scale * session.discount(site))
        for site, squared in zip(candidates.sites, candidates.squared_PP[-1, :-1], strict=True)
        if site in state.selected
    ]
    if max(norms) > _CLIPPED_ABOVE[session.mode] * session.clip_norm:
        yield Notice(
            "secagg_clipped",
            f"at least one selected update reaches the clip norm {session.clip_norm:g} and was probably clipped; "
            "raise secure.clip_norm",
        )
