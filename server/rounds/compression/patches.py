"""Patches from each model of a run to the next, for compressed downloads (see ``compression.downloads``).

The table ``model_patches`` has a row for each recent round. A row is written just before its round is committed, and is
valid only if the round then names the same model.
"""

from __future__ import annotations

import asyncio
import secrets
from dataclasses import replace

from ....protos.bounds import MAX_PATCHES
from ....protos.messages import ModelPatch
from ...federation import Federation
from ...model_update.combine import StepFiles
from ...storage.blobs import BlobPins
from ...storage.database.schema import MODEL_PATCHES
from ...storage.records import Round, Run
from .choices import adapt_downloads
from .patched_model import patch_model


async def compress_step(
    fed: Federation, run: Run, round: Round, step: StepFiles, pins: BlobPins, *, last: bool
) -> StepFiles:
    """Replace a step's model with the patched one, or with the exact one in the ``last`` round, and record the patch.

    The caller must commit the round before it releases ``pins``, or the patch may be collected.
    """
    settings = run.plan.download_compression
    if run.plan.adapts_downloads:
        settings = None if last else adapt_downloads(fed, run, round)
    elif settings is None:
        return step
    if (residual := _find_residual(fed, round)) is not None:
        await pins.verify(residual)
    patched = await asyncio.to_thread(
        patch_model,
        settings,
        fed.blobs.path(round.base_sha256),
        step.model,
        None if residual is None else fed.blobs.path(residual),
        fed.blobs.scratch(f"{run.id}-{round.number}-{secrets.token_hex(4)}"),
        last=last,
    )
    if patched.patch is not None and patched.residual is not None:
        num_bytes = patched.patch.path.stat().st_size
        await pins.add((patched.patch, patched.residual))
        with fed.runs.store.transaction(f"recording the patch of round {round.number} of run {run.id}") as db:
            db.upsert(
                MODEL_PATCHES,
                run=run.id,
                round=round.number,
                base_sha256=round.base_sha256,
                model_sha256=patched.model.sha256,
                patch_sha256=patched.patch.sha256,
                residual_sha256=patched.residual.sha256,
                patch_bytes=num_bytes,
            )
            num_kept = 1 if residual is None else MAX_PATCHES  # an exact model has ended the earlier chain
            for (number,) in fed.runs.store.select(MODEL_PATCHES, "round", run=run.id)[:-num_kept]:
                db.delete(MODEL_PATCHES, run=run.id, round=number)
    return replace(step, model=patched.model)


def list_patches(fed: Federation, run: str, model_sha256: str) -> tuple[ModelPatch, ...]:
    """Return the chain of patches that ends at a model, oldest first. Together they are smaller than the model."""
    rows = fed.runs.store.select(MODEL_PATCHES, run=run)[::-1]
    chain: list[ModelPatch] = []
    budget = fed.blobs.path(model_sha256).stat().st_size if rows else 0
    for row in rows:
        if row["model_sha256"] == (chain[0].base_sha256 if chain else model_sha256):
            budget -= row["patch_bytes"]
            if budget <= 0:
                break
            chain.insert(0, ModelPatch(row["base_sha256"], row["patch_sha256"], row["patch_bytes"]))
    return tuple(chain)


def _find_residual(fed: Federation, round: Round) -> str | None:
    if (last := fed.rounds.last_model(round.run)) is None:
        return None
    rows = fed.runs.store.select(MODEL_PATCHES, "residual_sha256", run=round.run, round=last[0], model_sha256=last[1])
    return str(rows[0][0]) if rows else None
