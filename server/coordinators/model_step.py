"""The server's side of the model step: a mode aggregates a closed round, and ``advance_model`` writes the model."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Mapping, Sequence
from pathlib import Path

from ...algorithms.tuning.run_structure import get_structure
from ...models.modelfile import ModelFile
from ..federation import Federation
from ..model_update.aggregate import EncryptedAggregate, StepContext
from ..model_update.combine import StepFiles
from ..model_update.step import advance_model
from ..notices import record_notice
from ..rounds.closed_round import ClosedRound, TemporaryRows
from ..rounds.dp_step import load_central_dp_round
from ..rounds.protection import get_protection
from ..rounds.site_scores import load_scores
from ..rounds.stopping import read_convergence
from ..storage.records import Participation, Round, Run, UpdateScore


async def run_model_step(
    fed: Federation, run: Run, round: Round, parts: Sequence[tuple[int, Participation]]
) -> tuple[Mapping[str, UpdateScore], StepFiles]:
    """Write the next model and record the step's notices. Return each site's score and the uncommitted files.

    Args:
        parts: The updates, each with the round in which it was assigned, sorted by site name.
    """
    context = load_step_context(fed, run, round)
    temporary = TemporaryRows(context.scratch)
    try:
        result = await get_protection(fed, round.protection).aggregate(
            ClosedRound(run, round, parts, context, temporary)
        )
        if isinstance(result, EncryptedAggregate):
            return result.scores, StepFiles(result.model, state=None)
        step = await asyncio.to_thread(advance_model, run.plan, context, result)
    finally:
        temporary.close()
    for notice in step.notices:
        record_notice(fed, run.id, notice, round.number)
    return result.scores, step


def load_step_context(fed: Federation, run: Run, round: Round) -> StepContext:
    """Return the state from which a round starts."""
    attempt = secrets.token_hex(4)  # an interrupted attempt's thread may still be writing

    def locate(sha256: str | None) -> Path | None:
        return fed.blobs.path(sha256) if sha256 else None

    return StepContext(
        number=round.number,
        model=ModelFile.open(fed.blobs.path(run.initial_sha256 if round.mode.hides_model else round.base_sha256)),
        optimizer_state=locate(round.base_optimizer_sha256),
        aggregator_state=locate(round.base_aggregator_sha256),
        central_dp=load_central_dp_round(fed, run, round),
        scratch=lambda name: fed.blobs.scratch(f"{run.id}-{round.number}-{attempt}-{name}"),
        workers=fed.workers,
        scores=load_scores(fed, run, round.number),
        structure=get_structure(run.plan.algorithm),
        trend=read_convergence(run).get_trend(round.number),
    )
