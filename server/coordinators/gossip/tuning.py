"""Measurements in a gossip run: the server chooses the settings and the scale from the training reports.

Shape suffixes: N sites, D trainable values, E extras.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from ....aggregators.decision import WeightedSum
from ....algorithms.extras import decode_extras, list_uploads
from ....algorithms.interface import Vector
from ....algorithms.private_training.selection import select_private_training
from ....core.notice import Notice
from ....errors import InvalidUpdate
from ....models.modelfile import ModelFile
from ....plan import Plan
from ....planning.byzantine import count_outvoting
from ....protos.messages import Evaluation
from ...federation import Federation
from ...model_update.aggregate import Aggregate
from ...model_update.algorithm_step import build_server_half
from ...model_update.scale import settle_scale
from ...notices import record_notice
from ...rounds.sampling import uses_median
from ...storage.blobs import WrittenFile, hashed_file
from ...storage.records import Round, Run
from ..model_step import load_step_context


@dataclass(frozen=True, slots=True)
class Measured:
    """The algorithm's next state and the initial model with its scale, as far as a round has measured them."""

    state: WrittenFile | None = None
    base: WrittenFile | None = None


async def choose_settings(
    fed: Federation, run: Run, round: Round, reports: Mapping[str, Evaluation]
) -> Measured | None:
    """Write what follows from the reports. Return None if the round does not measure, or too few sites have."""
    plan = run.plan
    if not select_private_training(plan).measures(round.number):
        return None
    extras = _read_extras(fed, run, round, reports)
    if len(extras) < count_outvoting(plan):
        return None
    weights_N = np.array([_weigh(plan, reports[site]) for site in extras], np.float64)
    extras_NE, mean = np.array(list(extras.values()), np.float64), WeightedSum(weights_N / weights_N.sum())
    extras_E = mean.weights_N @ extras_NE
    if uses_median(plan):
        extras_E = np.median(extras_NE, axis=0)
    aggregate = Aggregate(
        rows=(),
        combination=mean,
        buffers=mean,
        scores={},
        sites=tuple(extras),
        total_weight=int(weights_N.sum()),
        norm_bound=None,
    )
    context = load_step_context(fed, run, round)
    server_half = build_server_half(plan, context, aggregate)
    base = None
    if context.model.layout.needs_scale:
        scale_S, notice = await asyncio.to_thread(settle_scale, context.model, extras_E.astype(np.float32))
        record_notice(fed, run.id, notice, round.number)
        base = await asyncio.to_thread(_write_with_scale, context.model, scale_S, context.scratch("model"))
    if server_half is None:
        return Measured(base=base)
    update_D = np.zeros(context.model.layout.num_trainable, np.float32)  # the server has only the initial model
    result = await asyncio.to_thread(server_half, update_D, extras_E.astype(np.float32))
    for notice in result.notices:
        record_notice(fed, run.id, notice, round.number)
    return Measured(result.state, base)


def _write_with_scale(model: ModelFile, scale_S: Vector, path: Path) -> WrittenFile:
    values = model.read_values().with_scale(scale_S)
    with hashed_file(path) as file:
        file.write(model.build_header())
        for vector in (values.trainable_D, values.buffers_B, values.counters_C):
            file.write(vector.tobytes())
        for raw in model.frozen_bytes():
            file.write(raw)
    return file.written


def _read_extras(fed: Federation, run: Run, round: Round, reports: Mapping[str, Evaluation]) -> dict[str, Vector]:
    declared, extras = list_uploads(run.plan.algorithm, fed.layout(round.base_sha256)), {}
    for site, report in sorted(reports.items()):
        if not report.num_examples:  # it is joining or leaving
            continue
        try:
            extras[site] = decode_extras(declared, report.extras)
        except InvalidUpdate as error:
            text = f"The statistics of {site} were ignored: {error}. Run 'foedus site doctor' there."
            record_notice(fed, run.id, Notice("statistics_invalid", text), round.number)
    return extras


def _weigh(plan: Plan, report: Evaluation) -> int:
    if uses_median(plan) or plan.aggregator.weighting == "uniform":
        return 1
    return min(report.num_examples, plan.aggregator.max_examples)
