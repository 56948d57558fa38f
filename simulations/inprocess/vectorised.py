"""Small torch models of many sites, trained together: each of their steps is one call of ``torch.func.vmap``.

Every site does what ``client_sdk/training/trainer.py`` does alone: the same examples, gradients and optimizer, to a
model that differs by rounding. Suffix S: sites.
"""

from __future__ import annotations

import math
import random
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import zip_longest
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.func import functional_call, vmap
from torch.utils._pytree import tree_map

from ...client_sdk.task import LocalResult, Task, TrainingJob
from ...client_sdk.tasks.torch_task import TorchTask, require_sized
from ...client_sdk.training.conversion import load_model
from ...client_sdk.training.optimizer import add_proximal_gradient, clip_factor, make_optimizer, set_learning_rate
from ...client_sdk.training.rng import isolated_randomness
from ...client_sdk.training.schedule import Indices, batches, learning_rate, planned_steps
from ...client_sdk.training.trainer import Batches, module_mode
from ...layout import first_not_finite
from ...modelfile import Model

MIN_SITES = 3  # that are trained together: two are as fast one by one
MAX_VALUES = 1 << 21  # of the models that are trained together: more do not stay in a processor's cache


@dataclass(frozen=True, slots=True, eq=False)
class SiteJob:
    """What a site has to do in a round."""

    task: TorchTask
    received: Model
    job: TrainingJob
    data: Batches

    @property
    def num_steps(self) -> int:
        """How many steps it takes."""
        return planned_steps(self.job.training, len(self.data.examples))

    def indices(self) -> Iterator[Indices]:
        """The examples of each step."""
        steps = batches(self.job.seed, len(self.data.examples), self.data.batch_size, 0, self.num_steps)
        return (indices for _, indices in steps)


def train_vectorised(
    tasks: Mapping[str, Task], models: Mapping[str, Model], jobs: Mapping[str, TrainingJob]
) -> dict[str, LocalResult]:
    """What comes of the sites that can be trained with others; the rest is left to be trained one by one.

    Left are sites that train by a function of their own, privately, for a limited time or not on the CPU; whose models
    have buffers; whose data, model or loss draw at random or cannot be computed for many at once; who diverge; and of
    whom there are too few with the same model, loss and learning rates.
    """
    alike: defaultdict[Hashable, dict[str, SiteJob]] = defaultdict(dict)
    for site, job in jobs.items():
        task = tasks[site]
        if isinstance(task, TorchTask) and _is_plain(task, job):
            examples = require_sized(task.train_data(), task.name)
            data = Batches(examples, job.training.batch_size, task.collate, task.checked_device)
            work = SiteJob(task, models[site], job, data)
            rates = None if job.training.schedule == "constant" else work.num_steps  # what they hang on
            if work.num_steps:
                alike[id(task.model), id(task.loss), rates][site] = work
    return {site: result for works in alike.values() for site, result in _attempted(works)}


def _is_plain(task: TorchTask, job: TrainingJob) -> bool:
    return (
        type(task).train is TorchTask.train
        and task.train_function is None
        and task.device == "cpu"
        and job.privacy is None
        and job.training.max_seconds is None
    )


def _attempted(works: Mapping[str, SiteJob]) -> Iterator[tuple[str, LocalResult]]:
    sites, of_sites = list(works), list(works.values())
    at_once = max(1, MAX_VALUES // of_sites[0].received.layout.num_trainable)
    for start in range(0, len(sites), at_once):
        some = of_sites[start : start + at_once]
        if len(some) >= MIN_SITES:
            yield from zip(sites[start:], _results(some), strict=False)


def _results(works: Sequence[SiteJob]) -> Sequence[LocalResult]:
    """The results of sites of one kind, or none."""
    module = works[0].task.fresh()
    load_model(module, works[0].received)
    if any(True for _ in module.buffers()) or any(value.dtype != torch.float32 for value in module.parameters()):
        return ()
    with isolated_randomness(0, works[0].data.device), module_mode(module, training=True):
        before = _generators()
        try:
            results = _trained(module, works)
        except Exception:  # noqa: BLE001  (the user's code; what is wrong with it is told when a site trains alone)
            return ()
        undisturbed = _generators() == before
    return results if undisturbed and all(map(_is_finite, results)) else ()


def _is_finite(result: LocalResult) -> bool:
    return math.isfinite(result.metrics["loss"]) and first_not_finite(result.model.trainable_D) is None


def _generators() -> tuple[Hashable, ...]:
    """Where the process's generators are: elsewhere, once something was drawn."""
    _, keys, position, *_ = np.random.get_state(legacy=True)
    return torch.get_rng_state().numpy().tobytes(), np.asarray(keys).tobytes(), position, random.getstate()


def _trained(module: nn.Module, works: Sequence[SiteJob]) -> list[LocalResult]:
    """Train as ``train_module`` does, with a row for each site in every parameter."""
    training, num_steps = works[0].job.training, [work.num_steps for work in works]
    received = [work.received.arrays() for work in works]
    weights = {name: nn.Parameter(torch.from_numpy(np.stack([of[name] for of in received]))) for name in received[0]}
    parameters = list(weights.values())
    anchors = [parameter.detach().clone() for parameter in parameters]
    optimizer = make_optimizer(parameters, training)
    losses_of = _losses_of(module, works[0].task.loss)
    trained_SD = torch.empty(len(works), works[0].received.layout.num_trainable)
    loss_sums_S, num_seen_S = torch.zeros(len(works)), torch.zeros(len(works))
    for step, indices in enumerate(zip_longest(*(work.indices() for work in works))):
        set_learning_rate(optimizer, learning_rate(training, step, max(num_steps)))
        optimizer.zero_grad()
        for rows, batch, size in _batches(works, indices):
            losses = losses_of({name: weight[rows] for name, weight in weights.items()}, batch)
            losses.sum().backward()  # type: ignore[no-untyped-call]  # each hangs on its own row alone
            loss_sums_S[rows] += losses.detach() * size
            num_seen_S[rows] += size
        if training.proximal_mu:
            add_proximal_gradient(parameters, anchors, training.proximal_mu)
        if training.max_gradient_norm:
            _clip_rows(parameters, training.max_gradient_norm)
        optimizer.step()
        for row, last in enumerate(num_steps):
            if last == step + 1:  # later steps move its weights to no effect
                trained_SD[row] = torch.cat([parameter.detach()[row].flatten() for parameter in parameters])
    return [
        LocalResult(
            model=replace(work.received, trainable_D=trained_D),
            num_examples=len(work.data.examples),
            num_steps=work.num_steps,
            metrics={"loss": loss},
        )
        for work, trained_D, loss in zip(works, trained_SD.numpy(), (loss_sums_S / num_seen_S).tolist(), strict=True)
    ]


def _batches(works: Sequence[SiteJob], indices: Sequence[Indices | None]) -> Iterator[tuple[list[int], Any, int]]:
    """The places of sites whose batches have the same size, those batches as one, and that size."""
    by_size: defaultdict[int, dict[int, Any]] = defaultdict(dict)
    for row, (work, of_site) in enumerate(zip(works, indices, strict=True)):
        if of_site is not None:
            by_size[len(of_site)][row] = work.data.batch(of_site.tolist())
    for size, of_rows in by_size.items():
        yield list(of_rows), tree_map(lambda *parts: torch.stack(parts), *of_rows.values()), size


class _Measured(nn.Module):
    """A loss as a module, so that whatever it asks of the model is computed with the weights that are given."""

    def __init__(self, module: nn.Module, loss: Callable[[Any, Any], Tensor]) -> None:
        super().__init__()
        self.module, self.loss = module, loss

    def forward(self, batch: Any) -> Tensor:
        return self.loss(self.module, batch)


def _losses_of(module: nn.Module, loss: Callable[[Any, Any], Tensor]) -> Callable[[Mapping[str, Tensor], Any], Tensor]:
    measured = _Measured(module, loss)

    def loss_of(weights: Mapping[str, Tensor], batch: Any) -> Tensor:
        named = {f"module.{name}": weight for name, weight in weights.items()}
        value: Tensor = functional_call(measured, named, (batch,))
        return value

    return vmap(loss_of)


def _clip_rows(parameters: Sequence[nn.Parameter], max_norm: float) -> None:
    """``clip_gradients``, of each site by itself."""
    gradients = [parameter.grad for parameter in parameters if parameter.grad is not None]
    norms_S = torch.stack([gradient.reshape(len(gradient), -1).norm(dim=1) for gradient in gradients]).norm(dim=0)
    factors_S = torch.tensor([clip_factor(norm, max_norm) for norm in norms_S.tolist()])
    for gradient in gradients:
        gradient.mul_(factors_S.view(-1, *[1] * (gradient.dim() - 1)))
