"""Run the forward passes of private evaluation under ``vmap``. Each example gets the result that it gets alone."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor

from ..config.devices.memory import free_bytes
from ..dpsgd.batching.physical_batch import MemoryMeter, count_bytes
from ..dpsgd.checks.index_bounds import check_indices
from ..dpsgd.encoder_cache.runner import EncoderCache
from ..dpsgd.gradients.provenance import force_eager
from ..dpsgd.vmap.group import divide_group, open_group, unobserved
from ..dpsgd.vmap.operations import MappedOperations
from ..dpsgd.vmap.recurrent import RecurrentLayers
from ..dpsgd.vmap.stacks import list_stackable, stack
from ..training.batch_types import map_batch, to_device
from ..training.loading import CPU, Batches
from ..training.rng import isolated_randomness, seed_everything
from .torch_pass import SEED

MAX_BYTES = 64 << 20  # of the loaded examples, and of the activations of one pass on a CPU
_GPU_SHARE, _HOST_SHARE = 0.25, 0.05  # of the free memory, for the activations and the examples of a GPU's pass


class MappedEvaluation:
    """Applies ``function`` to each example's batch of one. ``restore`` undoes what it writes to the model."""

    def __init__(
        self, function: Callable[[Any], Any], data: Batches, restore: Callable[[], None], cache: EncoderCache | None
    ) -> None:
        self._cache = cache
        self._function = function
        self._data = data
        self._restore = restore

    def __iter__(self) -> Iterator[Any]:
        """Yield each example's nested results on the host, or None if it fails alone under ``vmap``."""
        start, pass_bytes, load_bytes = 0, MAX_BYTES, MAX_BYTES
        if self._data.device.type == "cuda":
            pass_bytes = max(MAX_BYTES, int(_GPU_SHARE * free_bytes(self._data.device)))
            load_bytes = max(MAX_BYTES, min(pass_bytes, int(_HOST_SHARE * free_bytes(CPU))))
        while start < len(self._data.examples):
            results: dict[int, Any] = {}
            with isolated_randomness(SEED, self._data.device), torch.no_grad(), force_eager():
                singles = self._load(start, load_bytes)
                for first, *others in list_stackable(singles):
                    with MemoryMeter(self._data.device) as meter:
                        results |= self._run(singles, [first])
                    size = max(1, pass_bytes // max(1, meter.peak_bytes)) if first in results else 1
                    for offset in range(0, len(others), size):
                        results |= self._run(singles, others[offset : offset + size])
            yield from map(results.get, range(len(singles)))
            start += len(singles)

    def _load(self, start: int, max_bytes: int) -> list[Any]:
        """Return the next batches of one, with None for an example that raises."""
        singles: list[Any] = []
        num_bytes = 0
        for index in range(start, len(self._data.examples))[: self._data.batch_size]:
            singles.append(None)
            seed_everything(SEED, CPU)
            with suppress(Exception):
                singles[-1] = self._data.load([index])
            num_bytes += count_bytes(singles[-1])
            if num_bytes > max_bytes:
                break
        return singles

    def _run(self, singles: Sequence[Any], places: Sequence[int]) -> dict[int, Any]:
        if singles[places[0]] is None:
            return {}
        try:
            return dict(zip(places, self._map([singles[place] for place in places]), strict=True))
        except Exception as error:  # noqa: BLE001  (a task's own code may raise anything)
            parts = divide_group(places, error) if len(places) > 1 else []
        finally:
            self._restore()
        return {place: result for part in parts for place, result in self._run(singles, part).items()}

    def _map(self, singles: Sequence[Any]) -> list[Any]:
        results: list[Any] = []

        def forward(single: Any, _size: int = 1) -> Any:
            return self._function(single)

        stacked = stack(singles)
        cached = self._cache and self._cache.prepare("private evaluation", forward, stacked, len(singles), "stack")

        def collect(single: Any) -> Tensor:
            with MappedOperations(group):
                values = cached.run(forward, single) if cached else _run_recurrent_layers(forward, single)
            with unobserved():
                results.extend(group.unbind(to_device(values, CPU)))
            return torch.zeros(())

        with open_group(len(singles)) as group, check_indices(self._data.device):
            group.map(collect, to_device(stacked, self._data.device))
        return results


def _run_recurrent_layers(forward: Callable[[Any], Any], single: Any) -> Any:
    with RecurrentLayers() as layers:
        values = forward(single)
    return map_batch(layers.remove_padding, values)
