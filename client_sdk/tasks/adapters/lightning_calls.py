"""Run the steps of a ``LightningModule`` without Lightning's trainer, and collect what they log."""

from __future__ import annotations

import inspect
import math
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import cached_property
from importlib import import_module
from types import MappingProxyType, SimpleNamespace
from typing import Any

import torch
from torch import Tensor

from ....errors import ConfigError
from ...training.batch_types import batch_leaves
from ..recipe import RunPosition, current_position
from .porting import find_device, list_overridden

LIBRARIES = ("lightning", "pytorch_lightning", "lightning_fabric")
_TRANSFER_HOOKS = ("on_before_batch_transfer", "on_after_batch_transfer")
_MODULE_ATTRIBUTES = frozenset(vars(torch.nn.Module()))

# Steps often log the learning rate. Code that sets it or computes with it fails instead of having no effect.
_OPTIMIZER = SimpleNamespace(param_groups=(MappingProxyType({"lr": math.nan}),))
_SCHEDULER = SimpleNamespace(get_last_lr=lambda: [math.nan])
_METHODS = {
    "optimizers": lambda *_args, **_kwargs: _OPTIMIZER,
    "lr_schedulers": lambda: _SCHEDULER,
    "all_gather": lambda data, *_args, **_kwargs: data,  # as on a single device
}


def defines(instance: object, method: str) -> bool:
    """Return whether the user's class has its own version of one of Lightning's methods."""
    return bool(list_overridden(instance, [method], LIBRARIES))


class _NoLogger:
    """Accepts and discards any call of ``self.logger`` or its ``experiment``."""

    def __getattr__(self, name: str) -> _NoLogger:
        if name.startswith("_"):
            raise AttributeError(name)
        return self

    def __call__(self, *_args: Any, **_kwargs: Any) -> None:
        return None

    def __bool__(self) -> bool:
        return False


class _TrainerState:
    """The attributes of Lightning's trainer that a module may read as ``self.trainer``."""

    is_global_zero, global_rank, local_rank, world_size, num_devices, num_nodes = True, 0, 0, 1, 1, 1
    accumulate_grad_batches = 1  # the numbers of batches count optimizer steps
    sanity_checking = predicting = fast_dev_run = False
    progress_bar_callback = None
    logger, loggers, optimizers = _NoLogger(), (), (_OPTIMIZER,)

    def __init__(self, position: RunPosition, stage: str, load_datamodule: Callable[[], Any], owner: Any) -> None:
        self.global_step, self.current_epoch = position.step, position.epoch
        self._lengths = {
            "max_steps": position.num_steps,
            "estimated_stepping_batches": position.num_steps,
            "max_epochs": position.num_epochs,
            "num_training_batches": position.steps_per_epoch,
        }
        self.has_told_length = False
        self.training, self.validating, self.testing = stage == "train", stage == "validation", stage == "test"
        self.evaluating = self.validating or self.testing
        self.callback_metrics: dict[str, Any] = defaultdict(lambda: torch.tensor(math.nan))
        self._load_datamodule, self._owner = load_datamodule, owner

    @cached_property
    def strategy(self) -> Any:
        """Lightning's strategy for a single device. A cluster combines the results of its ranks itself."""
        packages = [kind.__module__.partition(".")[0] for kind in type(self._owner).__mro__]
        library = "lightning.pytorch"
        if "pytorch_lightning" in packages or library not in sys.modules:
            library = "pytorch_lightning"
        device = "cpu"
        if isinstance(self._owner, torch.nn.Module):
            device = self._owner.device  # type: ignore[assignment]
        return import_module(f"{library}.strategies").SingleDeviceStrategy(device)

    @property
    def datamodule(self) -> Any:
        return self._load_datamodule()

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        if name in self._lengths:
            self.has_told_length = True
            return self._lengths[name]
        raise ConfigError(
            f"the Lightning code uses self.trainer.{name}, which does not exist when foedus runs the loop",
            hint="remove that use; help(foedus.from_lightning) lists the attributes that exist",
        )


class _Log:
    """Reduces the values of ``self.log`` over an evaluation, as Lightning does at the end of an epoch."""

    def __init__(self) -> None:
        self.batch_size = 1
        self._values: dict[str, list[tuple[Tensor, int]]] = defaultdict(list)
        self._reductions: dict[str, str] = {}
        self._metrics: dict[str, Any] = {}

    def __call__(
        self, name: str, value: Any, *_args: Any, batch_size: int | None = None, reduce_fx: Any = "mean", **_kwargs: Any
    ) -> None:
        if hasattr(value, "compute"):  # a torchmetrics Metric
            self._metrics[name] = value
        else:
            self._values[name].append((torch.as_tensor(value).detach().reshape(()), batch_size or self.batch_size))
            self._reductions[name] = getattr(reduce_fx, "__name__", reduce_fx)

    def reduce(self) -> dict[str, Any]:
        """Return the value of each name."""
        reduced = {name: metric.compute() for name, metric in self._metrics.items()}
        for name, pairs in self._values.items():
            values_N = torch.stack([value for value, _ in pairs]).cpu().double()
            sizes_N = torch.tensor([size for _, size in pairs], dtype=torch.float64)
            if (reduction := self._reductions[name]) in ("sum", "min", "max"):
                reduced[name] = getattr(values_N, reduction)()
            else:
                reduced[name] = values_N @ sizes_N / sizes_N.sum()
        return reduced


def _discard(*_args: Any, **_kwargs: Any) -> None:
    """Ignore a value that a training step logs."""


@contextmanager
def _restore_collections(module: Any) -> Iterator[None]:
    """Undo what the block adds to the module's lists and dicts, in which steps collect outputs for the epoch's end."""
    pending = [value for name, value in vars(module).items() if name not in _MODULE_ATTRIBUTES]
    saved: dict[int, tuple[Any, Any]] = {}
    while pending:
        if type(value := pending.pop()) in (list, dict, defaultdict) and id(value) not in saved:
            saved[id(value)] = value, value.copy()
            pending += value.values() if isinstance(value, dict) else ()
    try:
        yield
    finally:
        for value, content in saved.values():
            value.clear()
            (value.update if isinstance(value, dict) else value.extend)(content)


@dataclass(frozen=True)
class LightningCalls:
    """The ``loss`` and ``metrics`` of a task. ``load_datamodule`` returns the object that has the loaders."""

    load_datamodule: Callable[[], Any]

    def describe_trainer(self, owner: Any, position: RunPosition, stage: str = "train") -> Any:
        """Return the object that stands in for the trainer of a module or a data module."""
        return _TrainerState(position, stage, self.load_datamodule, owner)

    @contextmanager
    def attach(
        self, module: Any, position: RunPosition, stage: str = "train", log: Callable[..., None] = _discard
    ) -> Iterator[None]:
        """Give the module and the Lightning modules inside it a ``trainer`` and a ``log`` for the block."""
        trainer = self.describe_trainer(module, position, stage)
        attached = [vars(one) for one in module.modules() if "_trainer" in vars(one)]
        replaced = [
            (vars(one), name, method)
            for one in module.modules()
            for name, method in _METHODS.items()
            if "_trainer" in vars(one) and name not in vars(one) and not defines(one, name)
        ]
        for attributes in attached:
            attributes.update(_trainer=trainer, log=log)
        for attributes, name, method in replaced:
            attributes[name] = method
        try:
            yield
        finally:
            for attributes in attached:
                attributes["_trainer"] = None
                attributes.pop("log", None)
            for attributes, name, method in replaced:
                if attributes.get(name) is method:
                    del attributes[name]

    def loss(self, module: Any, batch: Any) -> Tensor:
        """Return the loss of ``training_step``."""
        position = current_position()
        with (
            self.attach(module, position, "train" if module.training else "validation"),
            nullcontext() if module.training else _restore_collections(module),  # validation_step sees this batch too
        ):
            index = position.step % position.steps_per_epoch
            result = _call_step(module.training_step, self._transfer(module, batch), index)
        loss = result.get("loss") if isinstance(result, Mapping) else result
        if not isinstance(loss, Tensor):
            raise ConfigError(
                f"training_step returned a {type(loss).__name__}, expected the loss",
                hint='return the loss, or a dict with the key "loss"; to skip a batch, return the loss times 0',
            )
        return loss

    def metrics(self, stage: str, module: Any, batches: Any) -> dict[str, Any]:
        """Run one epoch of the stage "validation" or "test", and return the values that it logs."""
        log = _Log()
        for submodule in module.modules():
            if hasattr(submodule, "sync_on_compute"):  # a torchmetrics Metric, which the loss may have updated
                submodule.reset()
        with self.attach(module, current_position(), stage, log):
            getattr(module, f"on_{stage}_start")()
            getattr(module, f"on_{stage}_epoch_start")()
            for index, loaded in enumerate(batches):
                batch = self._transfer(module, loaded)
                log.batch_size = next((len(one) for one in batch_leaves(batch) if getattr(one, "ndim", 0)), 1)
                getattr(module, f"on_{stage}_batch_start")(batch, index)
                output = _call_step(getattr(module, f"{stage}_step"), batch, index)
                getattr(module, f"on_{stage}_batch_end")(output, batch, index)
            module.trainer.callback_metrics.update(log.reduce())
            getattr(module, f"on_{stage}_epoch_end")()
        return {f"{stage}_loss" if name == "loss" else name: value for name, value in log.reduce().items()}

    def _transfer(self, module: Any, batch: Any) -> Any:
        """Run the hooks that transform a batch. The data module's hook replaces the module's."""
        if (device := find_device(batch)) != module.device:  # a cluster places the module without calling to()
            vars(module)["_device"] = device
        datamodule = self.load_datamodule()
        for hook in _TRANSFER_HOOKS:
            if datamodule is not module and defines(datamodule, hook) and not hasattr(datamodule, "training_step"):
                datamodule.trainer = module.trainer
                batch = getattr(datamodule, hook)(batch, 0)
            else:
                batch = getattr(module, hook)(batch, 0)
        return batch


def _call_step(step: Callable[..., Any], batch: Any, index: int) -> Any:
    """Call a step, whose arguments ``batch_idx`` and ``dataloader_idx`` are optional."""
    arguments = inspect.signature(step).parameters.values()
    named = [one for one in arguments if one.kind in (one.POSITIONAL_ONLY, one.POSITIONAL_OR_KEYWORD)]
    is_open = any(one.kind is one.VAR_POSITIONAL for one in arguments)
    return step(*(batch, index, 0)[: max(len(named), 2) if is_open else len(named)])
