"""Cache of validated tensor-parallel plans, so that a task's trial runs once instead of in every job."""

from __future__ import annotations

import hashlib
import logging
import sys
from collections.abc import Callable
from pathlib import Path

from pydantic import TypeAdapter, ValidationError
from torch import nn

from .... import __version__
from ....core.files import private_folder, write_private
from ....core.logs import log_event
from ...storage.home import SiteHome
from ..collective_errors import run_on_rank_0
from ..elastic.job_folder import LocalJob
from ..parallel.tensor_check import TensorParallelConfig, summarise_sharding
from ..parallel.tensor_plan import Style

log = logging.getLogger(__name__)

_STORED = TypeAdapter(tuple[dict[str, Style], bool, list[tuple[tuple[int, int], int]]])


def cached_tp_config(
    local: LocalJob, tp: int, model: nn.Module, find: Callable[[], TensorParallelConfig]
) -> TensorParallelConfig:
    """Return rank 0's stored configuration for this task and unsharded model, or else ``find`` it. Collective."""
    path = SiteHome(local.base_folder).cluster / "probes" / f"tp-{_cache_key(local, tp, model)}.json"
    stored = run_on_rank_0(lambda: _read(path), f"reading {path}")
    config = stored or find()
    if stored is None:
        run_on_rank_0(lambda: _write(path, config), f"writing {path}")
    share = round(summarise_sharding(model, config.plan).share, 3)
    log_event(log, "tensor_parallel_planned", task=local.job.task, tp=tp, sharded_share=share, cached=bool(stored))
    return config


def _read(path: Path) -> TensorParallelConfig | None:
    try:
        plan, spread_output, dims = _STORED.validate_json(path.read_bytes())
    except (OSError, ValidationError):
        return None
    return TensorParallelConfig(plan, spread_output, dict(dims))


def _write(path: Path, config: TensorParallelConfig) -> None:
    private_folder(path.parent)
    write_private(path, _STORED.dump_json((config.plan, config.spread_output, list(config.dims.items()))).decode())


def _cache_key(local: LocalJob, tp: int, model: nn.Module) -> str:
    """Hash the inputs of a trial. The model's settings are included because they may come from files, not code."""
    job = local.job
    inputs = (
        (job.code_sha256, local.entry.model_dump_json(), job.training and job.training.parameters, tp, __version__),
        [getattr(sys.modules.get(name), "__version__", "") for name in ("torch", "transformers", "peft")],
        [(name, p.shape, p.dtype, p.requires_grad) for name, p in model.named_parameters(remove_duplicate=False)],
        [(name, type(module).__name__, _settings(module)) for name, module in model.named_modules()],
        _settings(getattr(model, "config", None)),
    )
    return hashlib.sha256(repr(inputs).encode()).hexdigest()[:16]


def _settings(owner: object) -> list[tuple[str, object]]:
    return [item for item in getattr(owner, "__dict__", {}).items() if isinstance(item[1], int | float | str)]
