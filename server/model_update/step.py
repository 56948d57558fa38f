"""The model step, which every mode and simulator shares: from a round's aggregate to the next model."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from ...aggregators.decision import WeightedSum
from ...errors import RoundFailed
from ...models.layout import Layout, Role
from ...plan import Plan
from ...privacy.mechanisms.clipped_mean import MeanNoise
from ..storage.records import NoisedRelease
from .aggregate import Aggregate, StepContext
from .algorithm_step import build_server_half
from .combine import StepFiles, step_model
from .optimizers import ServerOptimizer, build_optimizer


def advance_model(plan: Plan | ServerOptimizer, context: StepContext, aggregate: Aggregate) -> StepFiles:
    """Combine the aggregate's rows, apply central DP or the algorithm's server half, and take an optimizer step.

    The plan decides which of these apply, and whether buffers are averaged. The step works in blocks, except that a
    server half holds whole vectors in memory. Equal arguments give byte-identical files.

    Args:
        plan: The run's plan. A Flower strategy, which has none, passes its server optimizer.

    Raises:
        RoundFailed: The plan has central DP but the aggregate has no norm bound, or the result is not finite.
        FoedusError: A file cannot be read or written; see ``step_model``.
    """
    buffers, noise, noised, server_half = aggregate.buffers, None, aggregate.noised, None
    if isinstance(plan, Plan):
        optimizer, buffer_mode = build_optimizer(plan.server_optimizer), plan.aggregator.buffers
        if plan.example_privacy is not None and _has_only_frozen_statistics(context.model.layout):
            buffer_mode = "local"  # secure aggregation would round them, which invalidates the sites' encoder caches
        server_half = build_server_half(plan, context, aggregate)
        if plan.site_privacy is not None:
            if server_half is not None:
                raise _refuse_central_dp("the noise would not cover what the algorithm's server half receives")
            noise, noised = _prepare_central_dp(context, aggregate)
            buffers = WeightedSum(np.zeros(len(aggregate.rows)))  # buffers and counters get no noise, so they stay
    else:
        optimizer, buffer_mode = plan, "average"
    rule = aggregate.rule_state
    files = step_model(
        context.model,
        aggregate.rows,
        aggregate.combination,
        optimizer,
        context.optimizer_state,
        out=context.scratch("model"),
        state_out=context.scratch("state"),
        reference=rule.reference,
        aggregate_out=context.scratch("aggregator") if rule.keeps_update else None,
        beside=buffers,
        buffers=buffer_mode,
        noise=noise,
        server_half=server_half,
        workers=context.workers,
    )
    return replace(
        files,
        aggregator_state=rule.histories or files.aggregator_state,
        notices=(*aggregate.notices, *files.notices),
        noised=noised,
    )


def _has_only_frozen_statistics(layout: Layout) -> bool:
    """Return whether a model has a frozen base, and no buffers but running statistics, which DP-SGD never updates."""
    are_statistics = [tensor.name.endswith((".running_mean", ".running_var")) for tensor in layout.of(Role.BUFFER)]
    return bool(layout.of(Role.FROZEN)) and all(are_statistics)


def _prepare_central_dp(context: StepContext, aggregate: Aggregate) -> tuple[MeanNoise, NoisedRelease]:
    """Return the round's noise together with its privacy record."""
    dp = context.central_dp
    if aggregate.norm_bound is None:
        raise _refuse_central_dp("the updates have no norm bound, so no noise would hide a site")
    if dp is None:
        raise _refuse_central_dp("the round has no noise key")
    if dp.privacy.clipping == "adaptive" and aggregate.norms_N is None:
        raise _refuse_central_dp("adaptive clipping needs the norm of each update")
    noise = dp.noise(aggregate.norm_bound, context.model.layout.num_trainable)
    return noise, dp.release(dp.choose_next_clip_norm(aggregate.norms_N))


def _refuse_central_dp(reason: str) -> RoundFailed:
    return RoundFailed(
        f"central DP cannot be applied: {reason}; the model is unchanged",
        hint="run 'foedus plan check' to find the setting that conflicts with [privacy]",
    )
