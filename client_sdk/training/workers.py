"""Run data loading in the worker processes of a ``DataLoader``.

``DataLoader`` turns a worker's exception into text, which loses its notes and puts a traceback into its message. Work
that fails in a worker is therefore repeated in the calling process, where it raises the original exception.
"""

from __future__ import annotations

import itertools
import logging
import os
import signal
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from multiprocessing.reduction import ForkingPickler
from typing import Any, TypeVar

import torch
from torch import Tensor
from torch.multiprocessing.reductions import reduce_tensor
from torch.utils.data import DataLoader, Dataset, IterableDataset, get_worker_info

from ...core.logs import log_event
from .batch_types import map_batch
from .examples import CheckedExamples, forget_watchers
from .generators import use_global_generator
from .rng import isolated_randomness

log = logging.getLogger(__name__)

C = TypeVar("C")
T = TypeVar("T")

INLINE_BYTES = 1 << 16  # smaller tensors leave a worker by value, because each shared one holds a file descriptor


@dataclass(frozen=True, slots=True)
class WorkerOptions:
    """The arguments of ``DataLoader`` that control its workers, and the seed that ``worker_init_fn`` sees."""

    num_workers: int = 0
    prefetch_factor: int | None = None
    pin_memory: bool = False
    timeout: float = 0
    worker_init_fn: Callable[[int], None] | None = None
    multiprocessing_context: Any = None
    seed: int = 0


def map_in_workers(
    calls: Iterable[Callable[[C], T]], context: C, dataset: Any, options: WorkerOptions
) -> Generator[T, None, None]:
    """Yield ``call(context)`` for each call in order, while the workers run the following ones.

    ``dataset`` is the part of ``context`` that ``get_worker_info`` shows to the task's code.
    """
    ahead, behind = itertools.tee(calls)
    with closing(_load(_Calls(context, dataset), ahead, options.num_workers, options)) as results:
        for call, result in zip(behind, results, strict=True):
            if result.error:
                value = call(context)
                _warn_of_failure(result)
                yield value
            else:
                yield result.value


def iterate_in_worker(
    start: Callable[[], Iterator[T]], dataset: Any, options: WorkerOptions
) -> Generator[T, None, None]:
    """Yield the items of ``start()``, which one worker reads ahead."""
    with closing(_load(_Stream(start, dataset), None, 1, options)) as results:
        for position, result in enumerate(results):
            if result.error:
                _warn_of_failure(result)
                yield from itertools.islice(start(), position, None)
                return
            yield result.value


@dataclass(frozen=True, slots=True)
class _Result:
    """A worker's result, or the class name of its exception."""

    value: Any = None
    error: str = ""

    def pin_memory(self) -> _Result:
        """Pin the tensors. ``DataLoader`` calls this; on its own it would miss those in dataclasses."""
        return _Result(map_batch(_pin, self.value), self.error)


def _pin(leaf: Any) -> Any:
    return leaf.pin_memory() if hasattr(type(leaf), "pin_memory") and getattr(leaf, "is_cpu", True) else leaf


class _Calls(Dataset[_Result]):
    def __init__(self, context: Any, dataset: Any) -> None:
        self.context, self.dataset = context, dataset

    def __getitem__(self, call: Callable[[Any], Any]) -> _Result:
        try:
            return _Result(call(self.context))
        except Exception as error:  # noqa: BLE001  (the caller repeats the call)
            return _Result(error=type(error).__name__)


class _Stream(IterableDataset[_Result]):
    def __init__(self, start: Callable[[], Iterator[Any]], dataset: Any) -> None:
        self.start, self.dataset = start, dataset

    def __iter__(self) -> Iterator[_Result]:
        try:
            yield from map(_Result, self.start())
        except Exception as error:  # noqa: BLE001  (the caller reads the stream again)
            yield _Result(error=type(error).__name__)


def _load(
    work: Dataset[_Result], sampler: Iterable[Any] | None, num_workers: int, options: WorkerOptions
) -> Generator[_Result, None, None]:
    loader = DataLoader(
        work,
        batch_size=None,
        sampler=sampler,
        collate_fn=_unchanged,
        num_workers=num_workers,
        prefetch_factor=options.prefetch_factor,
        pin_memory=options.pin_memory,
        timeout=options.timeout,
        worker_init_fn=partial(_start_worker, options.worker_init_fn),
        multiprocessing_context=options.multiprocessing_context,
    )
    with isolated_randomness(options.seed, torch.device("cpu")):  # it draws the workers' seeds
        results = iter(loader)
    try:
        yield from results
    finally:
        del results  # stops the workers, even if a traceback keeps this frame


def _unchanged(result: Any) -> Any:
    return result


def _start_worker(initialize: Callable[[int], None] | None, number: int) -> None:
    forget_watchers()
    if "TORCHELASTIC_RUN_ID" in os.environ:  # torchrun signals a rank's whole process group, but the rank must save
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
    ForkingPickler.register(Tensor, _reduce_tensor)
    info: Any = get_worker_info()
    own = info.dataset.dataset  # the task's code expects its own dataset there
    object.__setattr__(info, "dataset", own.dataset if isinstance(own, CheckedExamples) else own)
    if initialize is not None:
        initialize(number)
    use_global_generator(info.dataset)  # starting a process or initialize may have replaced it


def _reduce_tensor(tensor: Tensor) -> Any:
    plain = tensor.is_cpu and tensor.layout == torch.strided and not (tensor.is_nested or tensor.is_quantized)
    if not plain or tensor.requires_grad or not 0 < tensor.nbytes <= INLINE_BYTES:
        return reduce_tensor(tensor)  # type: ignore[no-untyped-call]
    dense = tensor.clone()
    content = bytearray(dense.as_strided([dense.numel()], [1]).view(torch.uint8).numpy().data)
    return _rebuild_tensor, (content, dense.dtype, dense.shape, dense.stride())


def _rebuild_tensor(content: bytearray, dtype: torch.dtype, shape: torch.Size, strides: tuple[int, ...]) -> Tensor:
    return torch.frombuffer(content, dtype=dtype).clone().as_strided(shape, strides)


def _warn_of_failure(result: _Result) -> None:
    reason = f"a DataLoader worker raised {result.error}, so the training process loads these examples itself"
    log_event(log, "data_worker_failed", logging.WARNING, reason=reason)
