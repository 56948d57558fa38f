"""The aggregation step without secure aggregation or central DP: the rule sees every update."""

from __future__ import annotations

import secrets
from collections.abc import Mapping, Sequence
from pathlib import Path

from ...aggregators.registry import aggregator_for
from ...algorithms.extras import build_update_layout
from ...modelfile import ModelFile
from ...planning.staleness import discount
from ..compression.updates import open_update
from ..federation import Federation
from ..model_update.algorithm_step import AlgorithmStep
from ..model_update.combine import StepFiles
from ..model_update.fedasync import write_fedasync_update
from ..model_update.selection import build_update_scores, draw_seed
from ..model_update.step import PreviousStates, run_aggregation_step
from ..model_update.update_file import UpdateFile
from ..optimizers import build_optimizer
from ..storage.records import Participation, Round, Run, UpdateScore


def run_plain_step(
    fed: Federation,
    run: Run,
    round: Round,
    parts: Sequence[tuple[int, Participation]],
    num_invalid: int,
    bases: Mapping[int, str],
) -> tuple[dict[str, UpdateScore], StepFiles]:
    """Aggregate the updates, and return each site's score and the files of the next model. Call it in a thread.

    Args:
        parts: The updates, each with the round in which it was assigned, sorted by site name.
        num_invalid: The number of further updates that were rejected on arrival.
        bases: The digest of the base model of each of those rounds, by round number.
    """
    plan, buffer = run.plan.aggregator, run.plan.buffer
    aggregator = aggregator_for(plan)
    model = ModelFile.open(fed.blobs.path(round.base_sha256))
    attempt = secrets.token_hex(4)  # an interrupted attempt's thread may still be writing

    def blob(sha256: str | None) -> Path | None:
        return fed.blobs.path(sha256) if sha256 else None

    def scratch(name: str) -> Path:
        return fed.blobs.scratch(f"{run.id}-{round.number}-{attempt}-{name}")

    layout, state = build_update_layout(run.plan.algorithm, model.layout), blob(round.base_aggregator_sha256)
    updates = {
        p.site: open_update(run.plan, number, layout, fed.inbox.update(run.id, number, p.site)) for number, p in parts
    }
    discounts = {p.site: discount(buffer, round.number - number) for number, p in parts}
    mixed: dict[str, UpdateFile] = {}
    try:
        for number, p in parts if buffer is not None and buffer.algorithm == "fedasync" else ():
            base = ModelFile.open(fed.blobs.path(bases[number]))
            mixed[p.site] = write_fedasync_update(
                updates[p.site], base, model, discounts[p.site], scratch(f"from-{p.site}")
            )
        result = run_aggregation_step(
            model,
            mixed or updates,
            {p.site: p.num_examples for _, p in parts},
            aggregator,
            build_optimizer(run.plan.server_optimizer),
            PreviousStates(blob(round.base_optimizer_sha256), state),
            scratch,
            seed=draw_seed(run.id, round.number, [p.sha256 or "" for _, p in parts]),
            num_invalid=num_invalid,
            reference_site=plan.reference,
            buffers=plan.buffers,
            discounts=discounts,
            algorithm=AlgorithmStep.of(run.plan, round.number, model, state, scratch("algorithm")),
            workers=fed.workers,
        )
    finally:
        for update in mixed.values():
            update.path.unlink(missing_ok=True)
    return build_update_scores(aggregator, parts, result.inputs, result.decision), result.step
