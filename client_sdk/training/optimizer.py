"""Local optimizer, gradient correction and batch gradient clipping."""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from ...algorithms.auto_schedule import AutomaticTraining
from ...algorithms.interface.correction import Term
from ...errors import ConfigError
from ...plan import LocalTraining
from .eager_optimizers import SGD, Adam, AdamW, EagerOptimizer

OptimizerFactory = Callable[[dict[str, nn.Parameter], LocalTraining], Optimizer]
GroupSettings = Sequence[Mapping[str, Any]]  # such as "lr" and "momentum", by group number

GROUP_NUMBER = "foedus_group"  # key of a parameter group: its place in the settings of a task's own schedule
_RATE_FACTOR = "foedus_rate_factor"  # key of a parameter group: its initial learning rate divided by the plan's
BETA1, BETA2 = 0.9, 0.999
DAMPING = 0.8
EPS = 1e-12


def make_optimizer(parameters: Sequence[nn.Parameter], training: LocalTraining) -> Optimizer:
    """Create the local optimizer that the plan specifies."""
    optimizer: Optimizer
    if isinstance(training, AutomaticTraining) and training.is_damped:
        optimizer = DampedAdam(parameters, training.learning_rate, training.weight_decay)
    elif training.optimizer == "sgd":
        optimizer = SGD(parameters, training.learning_rate, training.momentum, weight_decay=training.weight_decay)
    else:
        kind = Adam if training.optimizer == "adam" else AdamW
        optimizer = kind(parameters, training.learning_rate, weight_decay=training.weight_decay)
    _split_groups(optimizer)
    return optimizer


def build_optimizer(
    parameters: Mapping[str, nn.Parameter], training: LocalTraining, factory: OptimizerFactory | None
) -> Optimizer:
    """Create the task's optimizer for the named parameters, or the plan's if ``factory`` is None.

    Raises:
        ConfigError: the optimizer does not update exactly these parameters from their final gradients.
    """
    if factory is None:
        return make_optimizer(list(parameters.values()), training)
    hooks = _count_hooks(parameters.values())
    optimizer = factory(dict(parameters), training)
    _validate_optimizer(optimizer, parameters)
    if _count_hooks(parameters.values()) != hooks:
        raise ConfigError(
            "the task's optimizer registers gradient hooks, which would run before gradient accumulation, correction "
            "and the clipping and noise of DP-SGD",
            hint="use an optimizer that reads the gradients in step()",
        )
    for group in optimizer.param_groups:
        rate = group.get("lr")
        group[_RATE_FACTOR] = None if rate is None else float(rate) / training.learning_rate
    _split_groups(optimizer)
    return optimizer


def is_custom_group(group: Mapping[str, object]) -> bool:
    """Return whether a parameter group belongs to a task's own optimizer."""
    return _RATE_FACTOR in group


def _validate_optimizer(optimizer: object, parameters: Mapping[str, nn.Parameter]) -> None:
    if not isinstance(optimizer, Optimizer):
        raise ConfigError(
            f"the task's optimizer function returned a {type(optimizer).__name__}, expected a torch.optim.Optimizer",
            hint="return the optimizer alone; the plan sets the learning rate schedule",
        )
    arguments = inspect.signature(optimizer.step).parameters.values()
    if any(a.default is a.empty and a.kind not in (a.VAR_POSITIONAL, a.VAR_KEYWORD) for a in arguments):
        raise ConfigError(
            f"{type(optimizer).__name__}.step needs a closure, but foedus computes one gradient per step",
            hint="use another optimizer, or a train_function",
        )
    optimized = {parameter for group in optimizer.param_groups for parameter in group["params"]}
    if foreign := optimized - set(parameters.values()):
        raise ConfigError(
            f"the task's optimizer holds {len(foreign)} tensors that are not among the parameters passed to it",
            hint="create a new optimizer in every call, from the given parameters only",
        )
    if missing := [name for name, parameter in parameters.items() if parameter not in optimized]:
        raise ConfigError(
            f"the task's optimizer leaves out {len(missing)} trainable parameters, such as {missing[0]!r}",
            hint="add them to a parameter group, or freeze them in the model with requires_grad_(False)",
        )


def _count_hooks(parameters: Iterable[Tensor]) -> int:
    return sum(len(p._backward_hooks or ()) + len(p._post_accumulate_grad_hooks or ()) for p in parameters)


def _split_groups(optimizer: Optimizer) -> None:
    """Give plain tensors and the DTensors of each mesh their own parameter groups, and drop empty groups.

    The ``foreach`` and fused kernels, which are the default on CUDA, reject a mix of them.
    """
    groups = []
    for group in optimizer.param_groups:
        by_mesh: dict[object, list[int]] = {}
        for place, parameter in enumerate(group["params"]):
            by_mesh.setdefault(getattr(parameter, "device_mesh", None), []).append(place)
        lists = group.keys() & {"params", "param_names"}
        groups += [group | {key: [group[key][i] for i in places] for key in lists} for places in by_mesh.values()]
    optimizer.param_groups[:] = groups


def set_learning_rate(optimizer: Optimizer, rate: float) -> None:
    """Apply the scheduled ``rate``. The groups of a custom optimizer keep their initial ratio to the plan's rate."""
    for group in optimizer.param_groups:
        if (factor := group.get(_RATE_FACTOR, 1.0)) is not None:
            group["lr"] = rate * factor


def set_group_settings(optimizer: Optimizer, settings: GroupSettings, plan_rate: float) -> None:
    """Apply one step of a task's own schedule. Its rates take effect with ``set_learning_rate`` at the plan's rate."""
    for group in optimizer.param_groups:
        if GROUP_NUMBER in group:
            group.update(own := settings[group[GROUP_NUMBER]])
            if "lr" in own:
                group[_RATE_FACTOR] = own["lr"] / plan_rate


def add_correction(weights: Sequence[Tensor], terms: Sequence[Term]) -> None:
    """Add each weight's term of the algorithm's correction to its ``grad``, even if that is None."""
    with torch.no_grad():
        for weight, term in zip(weights, terms, strict=True):
            weight.grad = term.add_to(weight.grad, weight)


def clip_factor(norm: float, max_norm: float) -> float:
    """Return the factor that clips ``norm`` to ``max_norm``; exactly 1 if it is within the bound or not finite."""
    return max_norm / norm if math.isfinite(norm) and norm > max_norm else 1.0


def scale_gradients(gradients: Sequence[Tensor], factor: float) -> None:
    """Multiply gradients by ``factor`` in place."""
    if gradients and factor != 1.0:
        with torch.no_grad():
            torch._foreach_mul_(list(gradients), factor)


class DampedAdam(EagerOptimizer):
    """Adam that pulls the second moment of each value towards the mean over its tensor.

    A site starts every round without optimizer state. Adam then moves the weight of a rare feature at full speed, on
    the evidence of a few examples, and the mean of the sites' updates settles far from the pooled optimum. With
    damping, small gradients give small steps, and the steps still do not depend on the scale of the loss.
    """

    def __init__(self, parameters: Iterable[Tensor], lr: float, weight_decay: float = 0.0) -> None:
        super().__init__(parameters, {"lr": lr, "weight_decay": weight_decay})

    @torch.no_grad()
    def step(self, _closure: None = None) -> None:  # type: ignore[override]
        for group in self.param_groups:
            for parameter in group["params"]:
                if parameter.grad is not None:
                    self._update(parameter, parameter.grad, group)

    def _update(self, parameter: Tensor, gradient: Tensor, group: dict[str, Any]) -> None:
        if gradient.is_sparse:
            gradient = gradient.to_dense()
        if group["weight_decay"]:
            gradient = gradient.add(parameter, alpha=group["weight_decay"])
        state = self.state[parameter]
        if not state:
            state["step"] = torch.zeros((), device="cpu")
            state["exp_avg"] = torch.zeros_like(parameter)
            state["exp_avg_sq"] = torch.zeros_like(parameter)
        step = float(state["step"].add_(1))
        first = state["exp_avg"].lerp_(gradient, 1 - BETA1)
        second = state["exp_avg_sq"].mul_(BETA2).addcmul_(gradient, gradient, value=1 - BETA2)
        mean = second.sum() / max(1, second.numel())  # unlike mean(), this does not gather uneven shards
        rate = group["lr"] * math.sqrt(1 - BETA2**step) / (1 - BETA1**step)
        damped = torch.add(mean * DAMPING, second, alpha=1 - DAMPING)
        parameter.addcdiv_(first, damped.sqrt_().add_(EPS), value=-rate)
