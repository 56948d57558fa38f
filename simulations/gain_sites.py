"""The sites and the pooled task of ``simulate_gain``. Shape suffixes: N training examples, T test examples,
F features, O outputs.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.utils.data import ConcatDataset, DataLoader, Subset, TensorDataset

from ..client_sdk.adaptation.engine import open_learner
from ..client_sdk.tasks.torch_task import TorchTask
from ..client_sdk.training.standardize import Standardize
from ..errors import ConfigError
from ..models.modelfile import Model
from .partitions.partitioners import Indices, _require_positive, name_sites
from .task_split import _training_examples, labels_of


def draw_sites(task: TorchTask, sizes: Sequence[int], alpha: float | None, seed: int) -> list[Indices]:
    """Return the example indices of sites with these numbers of people, and Dirichlet(α) weights of the classes."""
    rng = np.random.default_rng(seed)
    examples = _training_examples(task)
    found = task.find_people(examples)
    person_N = np.arange(len(examples)) if found is None else found.person_N
    people, first_examples = np.unique(person_N, return_index=True)
    if min(sizes) < 1 or sum(sizes) > len(people):
        raise ConfigError(f"the sizes must be positive, and add up to at most the task's {len(people)} people")
    weights = np.ones((len(sizes), len(people)))
    if alpha is not None:
        _require_positive(alpha)
        classes = np.unique(labels_of(task)[first_examples], return_inverse=True)[1]
        weights = rng.dirichlet(np.full(classes.max() + 1, alpha), len(sizes))[:, classes] + 1e-12
    sites = []
    for size, own in zip(sizes, weights, strict=True):
        drawn = rng.choice(len(people), size, replace=False, p=own / own.sum())
        weights[:, drawn] = 0
        sites.append(np.flatnonzero(np.isin(person_N, people[drawn])))
    return sites


def divide_task(task: TorchTask, sites: Sequence[Indices], *, by_class: bool) -> dict[str, TorchTask]:
    """Return each site's task. With ``by_class``, its held-out set is subsampled to the site's case mix."""
    test = replace(task, train_data=task.test_data)  # type: ignore[arg-type]
    tasks = {}
    for name, indices in name_sites(sites).items():
        tasks[name] = replace(task, train_data=_gather([task], indices))
        if by_class:
            labels_N = labels_of(task)
            is_own_N = np.isin(np.arange(len(labels_N)), indices)
            shares = {label: is_own_N[labels_N == label].mean() for label in np.unique(labels_N)}
            share_T = np.array([shares.get(label, 0) for label in labels_of(test)])
            is_kept_T = np.random.default_rng(indices).random(len(share_T)) * share_T.max() < share_T
            tasks[name] = replace(tasks[name], test_data=_gather([test], np.flatnonzero(is_kept_T)))
    return tasks


def pool_tasks(tasks: Sequence[TorchTask], whole: TorchTask | None = None) -> TorchTask:
    """Return the first task with all training sets, and with the held-out set of ``whole`` or else of all tasks."""
    tests = [replace(task, train_data=task.test_data) for task in tasks]  # type: ignore[arg-type]
    return replace(tasks[0], train_data=_gather(tasks), test_data=whole.test_data if whole else _gather(tests))


def make_linear(task: TorchTask, model: Model) -> TorchTask | None:
    """Return the task with one linear layer in place of its network, or None unless that is a network on a table."""
    learner = open_learner(task, model, dp_sgd=True)
    network = learner.open_network(model)
    if network is None or network.family is None or network.is_linear:
        return None
    data = []
    for held_out in (False, True):
        person_N = learner.list_people(held_out=held_out)
        try:
            inputs_NF, outputs_NO, targets_NO, _ = network.read(model, np.arange(len(person_N)), held_out=held_out)
        except Exception:  # noqa: BLE001  (held-out records may suit only the task's evaluation loss)
            return None
        if len(inputs_NF) < len(person_N):  # some labels are missing
            return None
        tensors = [torch.tensor(inputs_NF).float(), torch.tensor(targets_NO).float()]
        if network.family == "softmax":
            tensors[1] = tensors[1].argmax(1)
        data.append(TensorDataset(*tensors, *[torch.tensor(2 * person_N + held_out)] * (task.person is not None)))
    weights = torch.tensor(network.offset_O).exp().float() if network.offset_O.any() else None
    losses = {"softmax": nn.CrossEntropyLoss(weights), "sigmoid": nn.BCEWithLogitsLoss(pos_weight=weights)}
    loss = losses.get(network.family, nn.MSELoss())
    width = inputs_NF.shape[1]
    return TorchTask(
        name=task.name,
        model=lambda: nn.Sequential(
            Standardize(width) if model.layout.num_columns else nn.Identity(), nn.Linear(width, outputs_NO.shape[1])
        ),
        loss=lambda module, batch: loss(module(batch[0]), batch[1]),
        train_data=lambda: data[0],
        test_data=lambda: data[1],
        person=False if task.person is None else 2,
        equal_rows=task.equal_rows,
        public_class_weights=task.public_class_weights,
    )


def _gather(tasks: Sequence[TorchTask], indices: Indices | None = None) -> Any:
    """Return a data function with the tasks' training examples, or with those at ``indices``."""
    parts: list[Any] = [_training_examples(task) for task in tasks]
    data: Any = ConcatDataset(parts)
    rows = list(range(len(data))) if indices is None else indices.tolist()
    data = Subset(data, rows)
    if all(type(part) is TensorDataset for part in parts):  # a custom loop may read its tensors
        columns = zip(*(part.tensors for part in parts), strict=True)
        data = TensorDataset(*(torch.cat(column)[rows] for column in columns))
    loader = tasks[0].train_data()
    if isinstance(loader, DataLoader):
        data = DataLoader(data, loader.batch_size, shuffle=True, collate_fn=loader.collate_fn)
    return lambda: data
