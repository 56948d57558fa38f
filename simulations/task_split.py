"""Splitting one torch task into per-site tasks with separate training data and a shared test set."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, fields, replace
from itertools import islice
from typing import Any

import numpy as np
import numpy.typing as npt

from ..core.extras import explain_imports

with explain_imports():
    import torch
    from torch.utils.data import (
        DataLoader,
        RandomSampler,
        SequentialSampler,
        Subset,
        TensorDataset,
        WeightedRandomSampler,
    )

from ..client_sdk.data.held_out.seed import SPLIT_SEED
from ..client_sdk.data.people.columns import remove_person
from ..client_sdk.task import EvaluationOutline, Measurement, Task, compares_with_constant, evaluates_unpadded
from ..client_sdk.tasks.pooled_metrics import PooledMetrics
from ..client_sdk.tasks.torch_data import hash_sample
from ..client_sdk.tasks.torch_evaluation import Evaluator
from ..client_sdk.tasks.torch_task import TorchTask
from ..client_sdk.training.datasets import Data, distinct_examples, visits_all
from ..client_sdk.training.loading import Batches, Examples
from ..client_sdk.training.order import SeededShuffle
from ..client_sdk.training.rng import isolated_randomness
from ..core.parameters import current_parameters, to_json
from ..errors import ConfigError
from ..models.modelfile import Model
from ..privacy.evaluation_gain import ExampleLosses
from .partitions import Holdings
from .partitions.partitioners import Indices, iid

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class SiteTransform:
    """A site-specific transform of (features, label) examples.

    Attributes:
        variance: The variance of Gaussian noise added to the features.
        flipped: The number of classes C to flip each label y to C - 1 - y, or 0 to keep the labels.
        seed: The seed of the noise.
    """

    variance: float = 0.0
    flipped: int = 0
    seed: int = 0

    def of(self, examples: Examples) -> Examples:
        """Return the transformed examples. The result is deterministic."""
        if self == SiteTransform(seed=self.seed):
            return examples
        rng = torch.Generator().manual_seed(self.seed)
        transformed = []
        for index in range(len(examples)):
            features, label = examples[index]
            noise = self.variance**0.5 * torch.randn(features.shape, generator=rng)
            transformed.append((features + noise, self.flipped - 1 - label if self.flipped else label))
        return transformed


IDENTITY = SiteTransform()
MAX_STREAM_EXAMPLES = 1_000_000  # a stream is read into memory to split it


def split_task(
    task: TorchTask, sites: Mapping[str, Indices], views: Mapping[str, SiteTransform] | None = None
) -> dict[str, TorchTask]:
    """Create a task per site that trains on the examples at that site's indices.

    Each test example counts once, as in a real federation. Pooled metrics and private evaluation divide the test set
    among the sites. Other metrics may need the whole set, so all sites report that result, each for its share.
    """
    data, evaluator = task.train_data(), _CachedEvaluator(task)
    batches = task.batches(data, 1, torch.device("cpu"))
    examples = _to_indexable(batches, task)
    views = views or {}
    _warn_of_shared_people(task, examples, sites)

    def make(number: int, name: str, indices: Indices) -> TorchTask:
        own = _wrap_like(data, batches, views.get(name, IDENTITY).of(_select(examples, name, indices)), indices)
        return _make_site_task(task, evaluator, slice(number, None, len(sites)), train_data=lambda: own)

    return {name: make(number, name, indices) for number, (name, indices) in enumerate(sites.items())}


def divide_shared_test_sets(tasks: Mapping[str, Task]) -> dict[str, Task]:
    """Return the tasks, where those that have the same test set divide it as in ``split_task``."""
    groups = defaultdict[str, dict[str, TorchTask]](dict)
    for name, task in tasks.items():
        if type(task) is TorchTask:  # a subclass may evaluate in its own way
            with suppress(Exception), isolated_randomness(SPLIT_SEED, torch.device("cpu")):  # a job reports the error
                if (records := task.open_records(held_out=True)) is not None and len(records):
                    groups[hash_sample(records, task.person)][name] = task
    return dict(tasks) | {
        name: _make_site_task(task, _CachedEvaluator(task), slice(number, None, len(group)))
        for group in groups.values()
        for number, (name, task) in enumerate(group.items())
        if len(group) > 1
    }


def deal_examples(task: TorchTask, count: int, rng: np.random.Generator) -> list[Indices]:
    """Return IID example indices for ``count`` sites, with all examples of a person at one site."""
    examples = _training_examples(task)
    if (people := task.find_people(examples)) is None:
        return list(iid(len(examples), count, rng))
    return [np.flatnonzero(np.isin(people.person_N, own)) for own in iid(len(people), count, rng)]


def _warn_of_shared_people(task: TorchTask, examples: Examples, sites: Mapping[str, Indices]) -> None:
    if (people := task.find_people(examples)) is not None:
        numbers = [np.unique(people.person_N[np.isin(np.arange(len(examples)), own)]) for own in sites.values()]
        if shared := int((np.bincount(np.concatenate(numbers) + 1)[1:] > 1).sum()):
            log.warning("%d people have examples at several sites, but ε covers a person at one site", shared)


def _training_examples(task: TorchTask) -> Examples:
    return _to_indexable(task.batches(task.train_data(), 1, torch.device("cpu")), task)


def _to_indexable(batches: Batches, task: TorchTask) -> Examples:
    """Return the examples to split among the sites."""
    order, hint = batches.order, "pass one task per site: simulate({name: task, …})"
    if order is None:
        return batches.examples
    if order.is_stream and not order.batched:
        examples = [draw[0] for draw in islice(batches.draws(), MAX_STREAM_EXAMPLES + 1)]
        if len(examples) > MAX_STREAM_EXAMPLES:
            raise ConfigError(f"the stream of task {task.name!r} is too long to split in memory", hint=hint)
        return examples
    if type(order.source) is not WeightedRandomSampler and not visits_all(order.source, batches.examples):
        raise ConfigError(f"the sampler or batches of task {task.name!r} cannot be split among sites", hint=hint)
    return batches.examples


def _wrap_like(data: Data, batches: Batches, examples: Any, indices: Indices) -> Data:
    """Return a site's examples with the collate function, sampler and workers of the task's ``DataLoader``."""
    if not isinstance(data, DataLoader) or not len(examples):
        return examples  # type: ignore[no-any-return]
    source = batches.order and batches.order.source
    sampler: Any = None if isinstance(source, SequentialSampler) or batches.is_stream else RandomSampler(examples)
    if isinstance(source, SeededShuffle):
        sampler = SeededShuffle(len(examples), source.seed)
    if isinstance(source, WeightedRandomSampler):
        count = max(1, source.num_samples * len(examples) // len(batches.examples))
        sampler = WeightedRandomSampler(source.weights[np.asarray(indices)].tolist(), count, source.replacement)
    kept = ("batch_size", "collate_fn", "drop_last", "num_workers", "prefetch_factor", "pin_memory", "worker_init_fn")
    return DataLoader(examples, sampler=sampler, **{name: getattr(data, name) for name in kept})


def _select(examples: Examples, site: str, indices: npt.ArrayLike) -> Examples:
    indices_N = np.asarray(indices)
    if indices_N.size and (indices_N.dtype.kind not in "iu" or indices_N.min() < 0 or indices_N.max() >= len(examples)):
        raise ConfigError(f"site {site!r} has invalid example indices, expected indices 0 to {len(examples) - 1}")
    return Subset(examples, indices_N.tolist())  # type: ignore[arg-type]


def labels_of(task: TorchTask) -> npt.NDArray[Any]:
    """Return each training example's label: its last element, or its "labels" or "label" entry or attribute.

    Raises:
        ConfigError: An example has no label that is a single number.
    """
    examples = _training_examples(task)
    if task.person is None and isinstance(examples, TensorDataset) and examples.tensors[-1].numel() == len(examples):
        return examples.tensors[-1].numpy().reshape(-1)
    try:
        return np.array(
            [float(_find_label(remove_person(examples[index], task.person))) for index in range(len(examples))]
        )
    except (TypeError, ValueError, LookupError, RuntimeError):  # torch refuses several values with a RuntimeError
        raise ConfigError(
            f"the examples of task {task.name!r} do not end with a label or have a single number named 'labels' or "
            "'label', which this partition needs",
            hint="pass your own partition: simulate(task, sites=[indices, …])",
        ) from None


def _find_label(example: Any) -> Any:
    for name in ("labels", "label"):
        if isinstance(example, Mapping) and name in example:
            return example[name]
        if not isinstance(example, Sequence) and hasattr(example, name):
            return getattr(example, name)
    return example[-1]


def count_labels(tasks: Mapping[str, TorchTask]) -> Holdings | None:
    """Count the labels in each site's task, or return None if the examples have no labels."""
    try:
        labels = [labels_of(task) for task in tasks.values()]
    except ConfigError:
        return None
    ends = np.cumsum([len(labels_N) for labels_N in labels])
    sites = np.split(np.arange(ends[-1]), ends[:-1])
    return Holdings.of(np.concatenate(labels), dict(zip(tasks, sites, strict=True)))


@dataclass(frozen=True, kw_only=True)
class _SiteTask(TorchTask):
    evaluator: _CachedEvaluator
    share: slice  # this site's part of the test set
    shares_test_set = True

    def outline_evaluation(self) -> EvaluationOutline:
        if self.metrics is not self.evaluator.task.metrics or self.mean_metrics is not None:
            return TorchTask.outline_evaluation(self)
        return self.evaluator.task.outline_evaluation()  # its metrics are tested once for all sites

    def evaluate_examples(self, model: Model) -> Iterator[Mapping[str, float]]:
        data = self.test_data()
        batches = self.test_batches(() if data is None else data, torch.device("cpu"))
        examples = distinct_examples(batches)
        own = _select(examples, self.name, np.arange(len(examples))[self.share])
        return TorchTask.evaluate_examples(replace(self, test_data=lambda: own, collate=batches.collate), model)

    def evaluate_people(self, model: Model, share: slice | None = None) -> Iterator[Sequence[Mapping[str, float]]]:
        return TorchTask.evaluate_people(self, model, share or self.share)

    def _read_losses(self, model: Model, check: Callable[[], None], share: slice | None = None) -> ExampleLosses:
        return TorchTask._read_losses(self, model, check, share or self.share)

    def evaluate_interruptibly(self, model: Model, check: Callable[[], None]) -> Measurement:
        check()
        if isinstance(self.metrics, PooledMetrics):
            return TorchTask.evaluate_interruptibly(self, model, check)
        whole = self.evaluator(model)
        return replace(whole, num_examples=len(range(whole.num_examples)[self.share]))

    def measured(
        self, model: Callable[..., Any], examples: Data, device: torch.device, check: Callable[[], None]
    ) -> Measurement:
        batches = self.test_batches(examples, device)
        if isinstance(self.metrics, PooledMetrics):
            whole = distinct_examples(batches)
            batches = replace(
                batches, examples=_select(whole, self.name, np.arange(len(whole))[self.share]), order=None
            )
            if not len(batches.examples):
                return Measurement(num_examples=0, metrics={})
        return Evaluator.for_task(self).evaluate(model, replace(batches, check=check))

    def open_records(self, *, held_out: bool) -> Examples | None:
        # The first site checks the whole task, once for all.
        return None if self.share.start else self.evaluator.task.open_records(held_out=held_out)

    def fingerprint_split(self, check: Callable[[], None]) -> str:
        # If the test set shares no example with all training data, it shares none with this site's part.
        return self.evaluator.fingerprint_split(check) or TorchTask.fingerprint_split(self, check)


def _make_site_task(task: TorchTask, evaluator: _CachedEvaluator, share: slice, **changes: Any) -> _SiteTask:
    kept = {field.name: getattr(task, field.name) for field in fields(TorchTask)}
    return _SiteTask(**kept | changes, evaluator=evaluator, share=share)


class _CachedEvaluator:
    """Evaluates a task and caches the result for the most recent model and parameters."""

    def __init__(self, task: TorchTask) -> None:
        self.task = task
        self._last: tuple[Model, Measurement, str] | None = None
        self._splits: dict[str, str] = {}

    def __call__(self, model: Model) -> Measurement:
        settings = to_json([current_parameters(), evaluates_unpadded(), compares_with_constant()])
        last = self._last  # sites in threads share this object
        if last is None or last[2] != settings or not _is_same_model(last[0], model):
            self._last = last = model, self.task.evaluate(model), settings
        return last[1]

    def fingerprint_split(self, check: Callable[[], None]) -> str:
        """Return the whole task's digest of its held-out set, computed once for all sites."""
        if (parameters := to_json(current_parameters())) not in self._splits:
            self._splits[parameters] = self.task.fingerprint_split(check)
        return self._splits[parameters]


def _is_same_model(one: Model, other: Model) -> bool:
    return (
        np.array_equal(one.trainable_D, other.trainable_D)
        and np.array_equal(one.buffers_B, other.buffers_B)
        and np.array_equal(one.counters_C, other.counters_C)
    )
