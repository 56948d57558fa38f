"""The ``Learner`` of a ``TorchTask``. Shape suffix: N examples."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cached_property, partial
from typing import Any, cast

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from ...core.counts.ranks import Integers
from ...models.modelfile import Model
from ..cluster.task import ClusterTask
from ..dpsgd.checks.probe import Runner
from ..dpsgd.checks.validation import ClippingPath
from ..dpsgd.empty_means import skip_empty_means
from ..dpsgd.encoder_cache.runner import cache_encoders
from ..dpsgd.encoder_cache.store import OutputStore
from ..dpsgd.losses import Losses
from ..dpsgd.model_state import frozen_statistics
from ..losses import predict
from ..people.copies import CopyFinder, choose_row_rule
from ..people.split import _select
from ..task import TrainingJob, no_check
from ..tasks.observed_predictions import find_pooled_metrics
from ..tasks.pooled_metrics import PooledMetrics
from ..tasks.torch_evaluation import Evaluator
from ..tasks.torch_pass import copy_batch
from ..tasks.torch_task import TorchTask, derive_task
from ..training.batch_types import batch_leaves
from ..training.datasets import distinct_examples, list_draws
from ..training.precision import autocast
from ..training.rng import isolated_randomness
from ..training.trainer import Batches, module_mode
from .scores import Optimizer, ScoreCollector, Scores

BatchFunction = Callable[[Any, Any], Any]


class TorchLearner:
    """Trains with the task's own loop, on its device or on the cluster of its ``wrapper``. Scoring uses one device."""

    optimizer: Optimizer = "adam"

    def __init__(self, task: TorchTask, wrapper: object = None) -> None:
        task.layout()  # first, because the model function may draw a split and cache it
        self._task = task
        self._cluster = wrapper if isinstance(wrapper, ClusterTask) and task.train_function is None else None
        self._metrics: dict[bool, PooledMetrics | None] = {}
        self._outputs = OutputStore(task.encoder_cache_bytes)
        self._runners: dict[nn.Module, Runner | None] = {}

    @cached_property
    def _data(self) -> Any:
        return self._task.train_data()

    @cached_property
    def _training(self) -> Batches:
        return list_draws(self._task.test_batches(self._data, self._task.checked_device))

    @cached_property
    def _held_out(self) -> Batches:
        data = self._task.test_data()
        batches = self._task.test_batches(() if data is None else data, self._task.checked_device)
        return replace(batches, examples=distinct_examples(batches), order=None)

    def list_people(self, *, held_out: bool) -> Integers:
        examples = (self._held_out if held_out else self._training).examples
        people = self._task.find_people(examples)
        if people is None and len(examples):  # keeping two equal patients together does no harm
            people = CopyFinder()(examples, no_check, choose_row_rule(self._task.equal_rows) or "guess")
        return np.arange(len(examples)) if people is None else people.person_N

    def build_initial(self, seed: int) -> Model:
        return self._task.initial(seed)

    def train(self, start: Model, examples: Integers, job: TrainingJob) -> Model:
        self._runners.clear()
        if self._cluster is not None:
            return replace(self._cluster, subset=tuple(examples.tolist())).train(start, job).model
        batches = self._training
        data = _select(batches.examples, examples)
        changes: dict[str, Any] = {"train_data": lambda: data, "person": None, "labels": (), "collate": batches.collate}
        if self._task.train_function is None:
            changes["loss"] = partial(self._call_cached, self._task.loss)
            size = job.training.batch_size
        else:  # a custom loop may count either epochs or steps, and read the attributes of its dataset
            size = batches.batch_size
            epochs = math.ceil((job.training.steps or 1) * job.training.batch_size / len(examples))
            job = replace(job, training=job.training.model_copy(update={"epochs": epochs}))
            if type(batches.examples) is TensorDataset:
                data = TensorDataset(*batches.examples[examples])
        if isinstance(self._data, DataLoader):
            workers = {"num_workers": self._data.num_workers, "worker_init_fn": self._data.worker_init_fn}
            data = DataLoader(data, size, shuffle=True, collate_fn=batches.collate, **cast("Any", workers))
        task = derive_task(self._task, **changes)
        return replace(task.train(start, job).model, layout=start.layout)  # with the class names

    def score(self, model: Model, groups: Sequence[Integers], *, held_out: bool = False) -> Scores:
        self._runners.clear()
        task = self._task
        batches = self._held_out if held_out else self._training
        if self._cluster is not None:
            self._cluster._offload_base(model)
        if held_out not in self._metrics:
            observed = task if held_out else replace(task, evaluation_loss=None)
            self._metrics[held_out] = find_pooled_metrics(observed, task.fresh(), batches)
        module = task.load_module(model)
        collector = ScoreCollector(groups)
        device = batches.device
        with module_mode(module, training=False), torch.no_grad(), isolated_randomness(0, device):
            for group, examples in enumerate(groups):
                for part in np.array_split(examples, math.ceil(len(examples) / batches.batch_size)):
                    batch = batches.batch(part.tolist())
                    measure = partial(self._measure, collector, group, held_out=held_out)
                    with autocast(task.precision, device):
                        loss = measure(module, batch) if held_out else self._call_cached(measure, module, batch)
                    collector.loss_G[group] += loss * len(part)
        return collector.finish()

    def _measure(self, collector: ScoreCollector, group: int, module: Any, batch: Any, *, held_out: bool) -> float:
        """Collect the predictions of a batch, and return its loss."""
        task = self._task
        metrics = self._metrics[held_out]
        if metrics is not None and metrics.kind != "regression":
            collector.add(group, metrics, *(metrics.predict or predict)(module, copy_batch(batch)))
        loss = task.evaluation_loss if held_out and task.evaluation_loss else task.loss
        try:
            return float(skip_empty_means(loss, module, batch))
        except Exception:
            if held_out and Evaluator.for_task(task).loss_is_optional:
                return math.nan
            raise

    def _call_cached(self, function: BatchFunction, module: nn.Module, batch: Any) -> Any:
        """Call a function of a training batch, with the outputs of frozen encoders taken from the cache."""
        if module not in self._runners:
            plain = Runner(module)
            path = ClippingPath(plain.build_clipper, at_once=None, writes_frozen=False)
            losses = Losses(self._task.loss, None)
            self._runners[module] = cache_encoders(plain, self._training, losses, path, self._outputs)
        runner = self._runners[module]
        if runner is None:
            return function(module, batch)
        size = next((len(leaf) for leaf in batch_leaves(batch) if torch.is_tensor(leaf) and leaf.ndim), 1)
        with frozen_statistics(module):
            return runner.forward(cast("Losses", lambda *_: function(module, batch)), batch, size)
