"""Interpret the data that a task returns: a map-style dataset, an ``IterableDataset`` or a ``DataLoader``.

A loader's sampler is seeded for each epoch, and its ``set_epoch`` is called. A sampler that repeats examples does not
raise the site's weight above the size of its dataset. ``drop_last`` applies unless the site has less than one batch.
Evaluation uses the loader's own batch size and sampler, and never drops a batch.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import cache
from itertools import chain, islice
from typing import Any

import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    Dataset,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    Subset,
    SubsetRandomSampler,
    default_collate,
)

from ...core.logs import log_event
from ...errors import ConfigError
from .batch_types import collate_records
from .examples import BatchedReads
from .generators import use_global_generator
from .loading import Batches, Collate, Examples
from .order import Order, ReadyBatch, SeededShuffle, length_of
from .workers import WorkerOptions

log = logging.getLogger(__name__)

Data = Examples | Iterable[Any]

MAX_LISTED_EXAMPLES = 20_000  # a stream may be endless
LISTED_EPOCHS = 4  # one epoch of a sampler with replacement misses many examples


def open_batches(data: Any, batch_size: int, collate: Collate, device: torch.device, workers: WorkerOptions) -> Batches:
    """Return the batches of a task's data. A ``DataLoader`` overrides ``collate`` and ``workers`` where it sets them.

    Raises:
        ConfigError: the data is neither indexable with a length nor re-iterable.
    """
    order = None
    reads: BatchedReads = "always" if isinstance(data, DataLoader) else "lists"
    if isinstance(data, DataLoader):
        if data.batch_sampler is not None and data.collate_fn is not default_collate:
            collate = data.collate_fn
        if data.num_workers:
            workers = WorkerOptions(
                data.num_workers,
                data.prefetch_factor,
                data.pin_memory,
                data.timeout,
                data.worker_init_fn,
                data.multiprocessing_context,
                workers.seed,
            )
        data, order = _unwrap(data)
    elif not _is_indexable(data) or length_of(data) is None:
        order = _as_stream(data)
    if collate is default_collate:
        collate = collate_records
    use_global_generator(data)
    workers = replace(workers, pin_memory=workers.pin_memory and device.type == "cuda")
    return Batches(data, batch_size, collate, device, workers=workers, order=order, batched_reads=reads)


def note_batch_size(data: Any, batches: Batches) -> None:
    """Log that the plan's batch size replaces that of a ``DataLoader``, or the reverse."""
    if batches.order is not None and batches.order.batched:
        _note(f"the DataLoader forms its own batches, so the plan's batch_size of {batches.batch_size} does not apply")
    elif (own := own_batch_size(data)) not in (None, batches.batch_size):
        _note(
            f"the plan's batch_size of {batches.batch_size} replaces the DataLoader's {own}; "
            "to limit memory, set the task's micro_batch_size"
        )


def own_batch_size(data: Any) -> int | None:
    """Return the batch size of a ``DataLoader``, or None for other data and for custom batch samplers."""
    batch_sampler = getattr(data, "batch_sampler", None) if isinstance(data, DataLoader) else None
    return batch_sampler.batch_size if type(batch_sampler) is BatchSampler else None


def for_poisson_sampling(batches: Batches) -> Batches:
    """Return the batches for DP-SGD, which draws its own samples.

    Raises:
        ConfigError: the data is a stream, or has a sampler that does more than visit each example once.
    """
    order = batches.order
    if order is not None and order.is_stream:
        raise ConfigError(
            "DP-SGD samples each example independently, which needs random access, but the training data is a stream "
            "or a DataLoader with batch_size=None",
            hint="return a map-style dataset of single examples, such as list(stream)",
        )
    if order is not None and (order.batched or not visits_all(order.source, batches.examples)):
        raise ConfigError(
            f"the privacy accounting of DP-SGD assumes Poisson sampling, so it cannot use the DataLoader's "
            f"{type(order.source).__name__}",
            hint="remove the sampler, and weight the classes in the loss, as in cross_entropy(weight=...)",
        )
    if order is not None:
        _note("DP-SGD draws Poisson samples, which replace the DataLoader's order and drop_last")
    return replace(batches, order=None)


def distinct_examples(batches: Batches) -> Examples:
    """Return each example that the batches hold exactly once, in a map-style dataset.

    Raises:
        ConfigError: the dataset yields whole batches.
    """
    order = batches.order
    if order is None:
        return batches.examples
    if order.is_stream and order.batched:
        raise ConfigError(
            "single examples are needed here, but a DataLoader with batch_size=None yields whole batches",
            hint="let the dataset yield single examples, and set batch_size",
        )
    drawn = [item for draw in batches.draws() for item in draw]
    if order.is_stream:
        return drawn
    keys = dict.fromkeys(key.item() if isinstance(key, torch.Tensor) else key for key in drawn)
    return Subset(batches.examples, list(keys))  # type: ignore[arg-type]


def list_draws(batches: Batches) -> Batches:
    """Return batches of a map-style dataset that holds the start of a stream, or what a sampler draws, with repeats."""
    order = batches.order
    if order is None or visits_all(order.source, batches.examples):
        return replace(batches, order=None)
    if order.is_stream and order.batched:
        return replace(batches, examples=distinct_examples(batches))  # raises
    order = replace(order, drop_last=False)
    if order.is_stream:
        start = islice(chain.from_iterable(order.read_epoch(1, 0, 0)), MAX_LISTED_EXAMPLES)
        return replace(batches, examples=list(start), order=None)
    draws = chain.from_iterable(order.read_epoch(1, 0, epoch) for epoch in range(LISTED_EPOCHS))
    keys = list(map(int, islice(chain.from_iterable(draws), LISTED_EPOCHS * len(batches.examples))))
    return replace(batches, examples=Subset(batches.examples, keys), order=None)  # type: ignore[arg-type]


def _unwrap(loader: DataLoader[Any]) -> tuple[Any, Order | None]:
    """Return a loader's dataset, and its order unless foedus' own shuffling is equivalent."""
    dataset: Any = loader.dataset
    batch_sampler = loader.batch_sampler
    is_stream = isinstance(dataset, IterableDataset)
    if batch_sampler is None:
        source = _ReadyBatches(dataset if is_stream else loader.sampler, dataset, loader.collate_fn)
        return dataset, Order(source, batched=True, is_stream=True)
    if is_stream:
        return dataset, Order(dataset, is_stream=True, drop_last=loader.drop_last)
    if type(batch_sampler) is not BatchSampler:
        return dataset, Order(batch_sampler, batched=True)
    sampler: Any = batch_sampler.sampler
    if type(sampler) is SubsetRandomSampler and len(set(indices := list(map(int, sampler.indices)))) == len(indices):
        dataset = Subset(dataset, indices)
        sampler = RandomSampler(dataset) if indices else SequentialSampler(dataset)
    if type(sampler) is RandomSampler and visits_all(sampler, dataset) and not batch_sampler.drop_last:
        return dataset, None
    return dataset, Order(sampler, drop_last=batch_sampler.drop_last)


def visits_all(sampler: Any, dataset: Any) -> bool:
    """Return whether the sampler is known to yield each index of the dataset exactly once."""
    if type(sampler) is RandomSampler:
        return not sampler.replacement and len(sampler) == len(sampler.data_source) == length_of(dataset)
    is_grouped = type(sampler).__name__ == "LengthGroupedSampler" and type(sampler).__module__.startswith(
        "transformers."
    )
    return (is_grouped or type(sampler) in (SequentialSampler, SeededShuffle)) and len(sampler) == length_of(dataset)


def _is_indexable(data: Any) -> bool:
    return getattr(type(data), "__getitem__", Dataset.__getitem__) is not Dataset.__getitem__


def _as_stream(data: Any) -> Order:
    if isinstance(data, Iterator) and not isinstance(data, IterableDataset):
        raise ConfigError(
            f"the task's data is a {type(data).__name__}, which can be read only once",
            hint="return a list, or an IterableDataset whose __iter__ starts from the beginning",
        )
    if not isinstance(data, Iterable):
        raise ConfigError(
            f"the task's data is a {type(data).__name__}, which has no length and is not iterable",
            hint="return a map-style Dataset with __len__, a list, an IterableDataset or a DataLoader",
        )
    return Order(data, is_stream=True)


@dataclass(frozen=True)
class _ReadyBatches:
    """The batches of a ``DataLoader`` with ``batch_size=None``. ``stream`` is its sampler or its iterable dataset."""

    stream: Iterable[Any]
    dataset: Any
    convert: Callable[[Any], Any]

    def __iter__(self) -> Iterator[ReadyBatch]:
        for item in self.stream:
            yield ReadyBatch(self.convert(item if self.stream is self.dataset else self.dataset[item]))


@cache
def _note(reason: str) -> None:
    if log.hasHandlers():
        log_event(log, "data_loader_adapted", logging.WARNING, reason=reason)
    else:  # as in a script that calls simulate(): Python's fallback handler would print the event's name alone
        log.warning(reason)
