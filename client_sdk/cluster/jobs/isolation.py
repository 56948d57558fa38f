"""Separate the jobs that a rank runs one after another, so that each behaves as in a new process.

Consecutive private rounds of a run are short, so they share the task and the model, as they do without a cluster.
"""

from __future__ import annotations

import gc
import secrets
import sys

import torch
from torch.nn.modules import module as torch_module
from torch.optim import optimizer as torch_optimizer

from ....core.memory import trim_heap
from ....models.modelfile import ModelFile
from ...task_source.importer import unload_tasks
from ...tasks.torch_task import TorchTask
from ...training.rng import seed_everything
from ..collective_errors import run_on_rank_0
from ..elastic.rank import RankContext, ResidentState, RestartNeeded
from ..state.resident_base import identify_base
from .site_task import load_rank_task

# The fields of a ClusterJob that the task's code can read, or that affect how its model is built.
_BUILD_FIELDS = {
    "run",
    "task",
    "code_sha256",
    "layout",
    "settings",
    "device",
    "data_rules",
    "head",
    "labels",
    "declared_names",
}


def begin_job(rank: RankContext) -> None:
    """Drop the previous job's task and model, unless both jobs are private rounds with the same ones. Collective."""
    resident = rank.resident
    key = _describe_round(rank)
    if resident.model is not None and key != resident.round_key:
        resident.model = None
        end_job(resident)
    resident.round_key = key


def _describe_round(rank: RankContext) -> object:
    job = rank.local.job
    if job.kind not in ("train", "sum") or job.privacy is None or job.training is None:
        return None

    def describe_model() -> object:
        received = ModelFile.open(rank.folder.received)
        return identify_base(received), received.layout

    model = run_on_rank_0(describe_model, "reading the received model")
    return job.model_dump(include=_BUILD_FIELDS), job.training.parameters, rank.local.entry, model


def reload_task(rank: RankContext) -> tuple[TorchTask, torch.device]:
    """Call ``load_rank_task``, which runs the task's code again, unless the rank has kept the task.

    Raises:
        RestartNeeded: If an earlier job has left a hook that applies to all modules or optimizers.
    """
    if (kept := rank.resident.model) is not None:
        return kept.task, kept.model.device
    loaded, num_hooks = load_rank_task(rank), _count_global_hooks()
    if not rank.resident.num_jobs:
        rank.resident.num_global_hooks = num_hooks
    elif num_hooks > rank.resident.num_global_hooks:
        raise RestartNeeded("the task registers global module or optimizer hooks, which would run twice")
    return loaded


def end_job(resident: ResidentState) -> None:
    """Return the job's memory, and reseed the generators, which may follow from a DP-SGD secret."""
    if resident.model is None:
        _unload_code()
    else:
        resident.model.reset()
    uses_gpu = torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
    seed_everything(secrets.randbits(128), torch.device("cuda" if uses_gpu else "cpu"))
    gc.collect()  # hooks and optimizers keep a model alive in reference cycles
    if uses_gpu:
        torch.cuda.empty_cache()
    trim_heap()
    sys.stdout.flush()


def _unload_code() -> None:
    unload_tasks()
    # Each job's new classes would count towards the limit on recompilations. A needless reset would import Inductor.
    if (frames := sys.modules.get("torch._dynamo.convert_frame")) and frames.input_codes.seen:
        torch.compiler.reset()


def _count_global_hooks() -> int:
    registries = (vars(torch_module) | vars(torch_optimizer)).items()
    return sum(len(hooks) for name, hooks in registries if name.startswith("_global_") and isinstance(hooks, dict))
