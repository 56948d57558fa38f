"""Pass an algorithm's gradient correction to the ranks, which shard it like the weights."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from ....algorithms.interface.correction import GradientCorrector, Term
from ....models.layout import Layout, Role
from ....models.modelfile import Model, ModelFile, write_model
from ..collective_errors import run_on_all_ranks
from ..elastic.job_folder import JobCorrection, JobFolder
from ..parallel.sharded import ShardedModel
from ..state.model_io import load_into_shards
from ..state.shard_map import ShardMap
from ..state.shards import iter_named_tensors
from ..training.step import copy_weights, list_trainable


def write_correction(folder: JobFolder, corrector: GradientCorrector, start: Model) -> JobCorrection:
    """Write the correction's vectors as model files, except for an anchor that is the start model."""
    corrector.take_terms()
    correction, layout = corrector.correction, _keep_trainable(start.layout)
    anchor_is_start = correction.anchor_D is start.trainable_D
    vectors = {name: one for name, one in correction.vectors.items() if not (name == "anchor_D" and anchor_is_start)}
    for name, vector_D in vectors.items():
        model = Model(layout, np.asarray(vector_D, np.float32), np.empty(0, np.float32), np.empty(0, np.int64), {})
        write_model(folder.correction(name), model, durable=False)
    return JobCorrection(
        strength=0.0 if "strength" in vectors else float(correction.strength),
        anchor_is_start=anchor_is_start,
        files=tuple(vectors),
        sha256=correction.digest() if corrector.required else "",
    )


def load_correction(
    folder: JobFolder, correction: JobCorrection, model: ShardedModel, holdings: ShardMap
) -> list[Term]:
    """Return the term of each trainable parameter. Collective. Call this before restoring a checkpoint."""
    parts = {name: _load_vector(folder, name, model, holdings) for name in correction.files}
    if correction.anchor_is_start:
        parts["anchor_D"] = copy_weights(model)
    count = len(list_trainable(model))
    strengths = parts.get("strength", [correction.strength] * count)
    return list(map(Term, strengths, parts.get("anchor_D", [None] * count), parts.get("shift_D", [None] * count)))


def _load_vector(folder: JobFolder, name: str, model: ShardedModel, holdings: ShardMap) -> list[Tensor]:
    path = folder.correction(name)
    file = run_on_all_ranks(lambda: None if dist.get_rank() else ModelFile.open(path), "reading the correction")
    names = {named.value: named.name for named in iter_named_tensors(model.parts, model.aliases)}
    tensors: list[Tensor] = []
    shards: dict[str, tuple[Tensor, ...]] = {}
    for parameter in list_trainable(model):
        tensors.append(torch.zeros_like(model.masters.of(parameter).detach()))
        shards[names[parameter]] = (*shards.get(names[parameter], ()), tensors[-1])
    load_into_shards(replace(holdings, layout=_keep_trainable(holdings.layout), shards=shards), file)
    return tensors


def _keep_trainable(layout: Layout) -> Layout:
    return Layout(layout.of(Role.TRAINABLE))
