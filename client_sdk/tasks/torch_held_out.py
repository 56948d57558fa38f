"""Evaluate a ``TorchTask`` on its held-out set, as a whole or by privacy unit."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any, cast

import torch
from torch import nn
from torch.utils.data import Subset

from ...core.class_names import use_labels
from ...models.modelfile import Model
from ...privacy.evaluation_gain import ExampleLosses
from ..config.data_rules import get_data_rules
from ..data.people.evaluation import order_by_person, regroup
from ..data.people.identifiers import People
from ..dpsgd.encoder_cache.encoders import hash_base
from ..dpsgd.graph.frozen_outputs import FrozenOutputs, open_cache
from ..task import EvaluationOutline, Measurement
from ..training.order import length_of
from ..training.trainer import (
    Batches,
    module_mode,
)
from .example_losses import read_losses
from .means.torch_means import find_means, find_predictions, find_weight_obstacle
from .outage import OutageWait
from .pooled_metrics import PooledMetrics
from .recipe import require_separate_records
from .torch_data import TaskData
from .torch_dp_sgd import TaskDpSgd
from .torch_evaluation import Evaluator, SeparateEvaluation, log_first_errors
from .torch_rehearsal import rehearse_evaluation

if TYPE_CHECKING:
    from .torch_task import TorchTask

_Unit = Sequence[Mapping[str, float]]


@dataclass(frozen=True, slots=True)
class TaskEvaluation:
    """The evaluation of a task. It calls the task's public methods, which a subclass may override."""

    task: TorchTask

    def evaluate(self, model: Model, check: Callable[[], None]) -> Measurement:
        self.task.layout()  # as in training, the model function is the first that may draw a split and cache it
        examples = self.task.test_data()
        if examples is None or length_of(examples) == 0:
            return Measurement(num_examples=0, metrics={})
        with self._borrow(model) as module, module_mode(module, training=False), torch.no_grad():
            cache = self._open_cache(module, model)
            with cache.open_calls().attach() if cache else nullcontext():
                return self.task.measured(module, examples, self.task.checked_device, check)

    @contextmanager
    def _borrow(self, model: Model) -> Iterator[nn.Module]:
        with use_labels(model.layout.labels), TaskDpSgd(self.task).borrow_module(model, None) as (module, _):
            yield module

    def _open_cache(self, module: nn.Module, model: Model) -> FrozenOutputs | None:
        if get_data_rules().one_example_at_a_time:
            return None
        return open_cache(module, self.task._cached.encoder_outputs, hash_base(model))

    def outline(self, *, has_held_out: bool) -> EvaluationOutline:
        outline = EvaluationOutline(
            has_held_out=has_held_out,
            may_count=False,
            splits_metrics=True,
            find_means=partial(find_means, self.task),
            find_predictions=partial(find_predictions, self.task),
            find_weight_obstacle=partial(find_weight_obstacle, self.task),
            obstacle="; ".join((self.task.recipe and self.task.recipe.private_obstacle) or ()),
        )
        if statistic := self.task.private_statistic:
            outline = replace(outline, obstacle="; ".join(statistic.describe()))
        if self.task.metrics is None:
            return replace(outline, metrics=("loss",))
        if not isinstance(self.task.metrics, PooledMetrics):
            return outline
        outline = replace(outline, may_count=True, counts=self.task.metrics.layout)
        if self.task.metrics.extra is not None:
            return outline
        return replace(outline, metrics=("loss", *self.task.metrics.layout.metrics))

    def rehearse(self) -> None:
        if self.task.checked_device.type == "cpu" or self.task.rehearsals.has_evaluated:
            return
        self.task.layout()  # the model function is the first that may draw a split and cache it
        examples = self.task.test_data()
        if examples is not None:
            rehearse_evaluation(
                Evaluator.for_task(self.task),
                self.task.fresh(),
                self.task.test_batches(examples, self.task.checked_device),
            )
        self.task.rehearsals.has_evaluated = True

    def evaluate_units(self, model: Model, share: slice, *, by_person: bool) -> Iterator[Sequence[Mapping[str, float]]]:
        """Yield the metrics of each example, grouped by privacy unit."""
        require_separate_records(self.task.recipe)
        self.task.rehearse_evaluation()
        outage, plans = OutageWait(), self.task.private_losses.plans
        with ExitStack() as lent, use_labels(model.layout.labels):
            module, _ = lent.enter_context(TaskDpSgd(self.task).borrow_module(model, None))
            data, units = self._await_units(outage, share, by_person=by_person)
            cache = self._open_cache(module, model)
            results = Evaluator.for_task(self.task).evaluate_separately(module, data, cache, outage, plans)
            return _exit_after(regroup(results, units), lent.pop_all())

    def read_losses(self, model: Model, share: slice, check: Callable[[], None]) -> ExampleLosses:
        module = self.task.load_module(model)
        with use_labels(model.layout.labels):
            data, units = self._await_units(OutageWait(), share, by_person=True)
            cache = self._open_cache(module, model)
        separate = SeparateEvaluation(Evaluator.for_task(self.task), module, data, log_first_errors(), cache)
        return read_losses(separate, module, units, check)

    def _await_units(self, outage: OutageWait, share: slice, *, by_person: bool) -> tuple[Batches, list[list[int]]]:
        """Open the privacy units, and again after an outage, because unreadable copies of a record are not grouped."""
        open_units = partial(self.task.open_held_out_units, self.task.checked_device, share, by_person=by_person)
        data, units = open_units()
        return open_units() if outage.wait(data.examples) else (data, units)

    def open_units(self, device: torch.device, share: slice, *, by_person: bool) -> tuple[Batches, list[list[int]]]:
        held_out = self.task.test_data()
        data = self.task.test_batches(() if held_out is None else held_out, device)
        examples: Any = TaskData(self.task).list_checked(data)
        units = [[index] for index in range(len(examples))]
        if self.task.person is None:
            records = self.task.find_units(examples)
            if records is not None:
                units = [[int(copies[0])] for copies in records.examples]
        elif by_person:
            units = order_by_person(cast("People", self.task.find_units(examples)))
        ordered = Subset(examples, list(chain.from_iterable(units[share])))
        return replace(data, examples=ordered, order=None), units[share]


def _exit_after(units: Iterator[_Unit], stack: ExitStack) -> Iterator[_Unit]:
    with stack:
        yield from units
