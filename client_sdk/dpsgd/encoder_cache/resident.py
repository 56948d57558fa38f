"""Keep a model between a run's rounds of DP-SGD, so that it is built once and its tensors keep their addresses."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import nn

from ....errors import FoedusError
from ....models.frozen_base import FrozenBase
from ....models.modelfile import Model
from ...config.devices.memory import free_bytes
from ...training.conversion import load_trained
from ...training.gpu_memory import release_gpu_memory
from ..checks.digests import describe_settings
from ..gradients.model_state import ModelState
from .encoders import can_cache, hash_base
from .store import OutputStore, count_stored_bytes

_KEY = b"module"


class _Resident:
    """A module, its state before any training, and the checks that the files of its weights are unchanged."""

    def __init__(self, identity: object, module: nn.Module, rechecks: list[Callable[[], None]]) -> None:
        self.identity, self.module, self.rechecks = identity, module, rechecks
        self._trainable = {one: one.data for one in module.parameters() if one.requires_grad}
        frozen = nn.ParameterList(one for one in module.parameters() if not one.requires_grad)
        self._states = ModelState(module, parameters=False), ModelState(frozen, writes_frozen=False)

    def restore(self) -> None:
        """Undo a job, including its hooks, and free its gradients and master weights. Trained values stay."""
        self.module.zero_grad()
        for parameter, storage in self._trainable.items():
            parameter.data = storage
        for state in self._states:
            state.restore()

    def load(self, model: Model) -> bool:
        """Copy a model's weights into the same tensors. Return False if the frozen weights have changed."""
        with suppress(FoedusError):
            self.restore()
            for check in (*(state.verify for state in self._states), *self.rechecks):
                check()
            load_trained(self.module, model)
            return True
        return False


@dataclass(slots=True)
class ModuleKeeper:
    """Lends a task's module to one job at a time.

    On a CPU, it keeps a module with frozen layers while the process's stores stay below half of their limit. On a GPU,
    it keeps any module that leaves room for others. A job that raises loses the module.

    Attributes:
        plans: The task's ``Losses.plans``. On a GPU they refer to the module's memory, and are cleared with it.
    """

    plans: dict[bytes, Any]
    _on_gpu: dict[bytes, _Resident] = field(default_factory=dict)  # popping is atomic, and jobs may run in threads

    @property
    def holds_cache(self) -> bool:
        """Whether the next round would be slower in another process."""
        return bool(self._on_gpu) or count_stored_bytes() > 0

    def release_gpu(self) -> bool:
        """Drop a module on a GPU that no job is using, and return whether there was one."""
        if was_kept := self._on_gpu.pop(_KEY, None) is not None:
            self.plans.clear()
        return was_kept

    def release(self, store: OutputStore) -> None:
        """Drop the module, wherever it is."""
        store.pop(_KEY)
        self.release_gpu()

    @contextmanager
    def borrow(
        self, store: OutputStore, model: Model, load: Callable[[Model], nn.Module], *, may_keep: bool
    ) -> Iterator[tuple[nn.Module, bytes]]:
        """Yield a module with the model's weights, and the digest of the frozen ones.

        ``load`` builds it, unless one is kept. A new one is kept only with ``may_keep``.
        """
        base = hash_base(model) if model.frozen and store.max_bytes else b""
        identity = base, model.layout.tensors, model.layout.base_state, describe_settings()
        resident = self._take(store, identity, model)
        rechecks = resident.rechecks if resident else []
        module = resident.module if resident else load(_watch_files(model, rechecks))
        if isinstance(model.frozen, FrozenBase) and model.frozen.rechecks is not None:
            model.frozen.rechecks.extend(rechecks)
        tensors = [*module.parameters(), *module.buffers()]
        gpu = next((tensor.device for tensor in tensors if tensor.is_cuda), None)
        fits = count_stored_bytes() + sum(tensor.nbytes for tensor in tensors) <= store.max_bytes // 2
        if resident is None and may_keep and store.max_bytes and (gpu or (fits and can_cache(module))):
            resident = _Resident(identity, module, rechecks)
        try:
            yield module, base
            if resident and not gpu:
                store.add(_KEY, resident, tensors)
            elif resident and gpu:
                resident.restore()
                if _leaves_room(gpu):
                    self._on_gpu[_KEY] = resident
        finally:
            if gpu and not self._on_gpu:
                self.plans.clear()

    def _take(self, store: OutputStore, identity: object, model: Model) -> _Resident | None:
        on_gpu = self._on_gpu.pop(_KEY, None)
        resident: _Resident | None = on_gpu or store.pop(_KEY)
        is_loaded = False
        try:
            is_loaded = resident is not None and resident.identity == identity and resident.load(model)
        finally:
            if on_gpu and not is_loaded:
                self.plans.clear()
        return resident if is_loaded else None


def _watch_files(model: Model, rechecks: list[Callable[[], None]]) -> Model:
    if isinstance(model.frozen, FrozenBase):
        return replace(model, frozen=replace(model.frozen, rechecks=rechecks))
    return model


def _leaves_room(device: torch.device) -> bool:
    """Return whether as much memory stays free as the job has needed. PyTorch's allocator still holds its peak."""
    needed = torch.cuda.memory_reserved(device)
    if free_bytes(device) < needed:
        release_gpu_memory()
    return free_bytes(device) >= needed
