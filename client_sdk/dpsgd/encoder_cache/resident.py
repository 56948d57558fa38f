"""Keep a model with frozen layers in memory between a run's rounds of DP-SGD, so that it is built only once."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace

from torch import nn

from ....errors import FoedusError
from ....models.frozen_base import FrozenBase
from ....models.modelfile import Model
from ...training.conversion import load_trained
from ..checks.digests import describe_settings
from ..gradients.model_state import ModelState
from .encoders import can_cache, hash_base
from .store import OutputStore, count_stored_bytes

MODULE_KEY = b"module"


@dataclass(frozen=True, slots=True)
class _Resident:
    """A module, its state before any training, and the checks that the files of its weights are unchanged."""

    identity: object
    module: nn.Module
    state: ModelState
    rechecks: list[Callable[[], None]]

    def reset(self) -> None:
        """Undo a round, including its hooks. Raise a FoedusError if the frozen weights have changed."""
        self.module.zero_grad()
        self.state.restore()
        self.state.verify()
        for recheck in self.rechecks:
            recheck()


@contextmanager
def borrow_module(
    store: OutputStore, model: Model, load: Callable[[Model], nn.Module]
) -> Iterator[tuple[nn.Module, bytes]]:
    """Yield a module with the model's weights, and the digest of the frozen ones.

    ``load`` builds it, unless the store has that of an earlier round. A module on a CPU is kept if the block succeeds
    and the process's stores stay below half of their limit.
    """
    if not store.max_bytes or not model.frozen:
        yield load(model), b""
        return
    base = hash_base(model)
    identity = base, model.layout.tensors, model.layout.base_state, describe_settings()
    resident = _reuse(store.pop(MODULE_KEY), identity, model)
    rechecks = resident.rechecks if resident else []
    module = resident.module if resident else load(_watch_files(model, rechecks))
    if isinstance(model.frozen, FrozenBase) and model.frozen.rechecks is not None:
        model.frozen.rechecks.extend(rechecks)
    tensors = [*module.parameters(), *module.buffers()]
    fits = count_stored_bytes() + sum(tensor.nbytes for tensor in tensors) <= store.max_bytes // 2
    if resident is None and fits and can_cache(module) and all(tensor.is_cpu for tensor in tensors):
        resident = _Resident(identity, module, ModelState(module, writes_frozen=False), rechecks)
    yield module, base
    if resident is not None:
        store.add(MODULE_KEY, resident, tensors)


def _reuse(resident: _Resident | None, identity: object, model: Model) -> _Resident | None:
    if resident is not None and resident.identity == identity:
        with suppress(FoedusError):
            resident.reset()
            load_trained(resident.module, model)
            return resident
    return None


def _watch_files(model: Model, rechecks: list[Callable[[], None]]) -> Model:
    if isinstance(model.frozen, FrozenBase):
        return replace(model, frozen=replace(model.frozen, rechecks=rechecks))
    return model
