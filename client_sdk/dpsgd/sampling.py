"""Micro-batches of a Poisson sample, in which no example's input or random numbers depend on another example.

Every example is collated alone, so padding and mixup in a collate function see no other example.

Random numbers need the same care. If all examples drew from one stream whose seed the server knows, adding an example
would shift the dropout masks of all later ones. A single example's forward pass is therefore seeded from its own
contents. Loading and batched forward passes use secret seeds, which make the draws independent of position.
"""

from __future__ import annotations

import hashlib
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ...core.memory import is_out_of_memory
from ...errors import ConfigError
from ...privacy.mechanisms.poisson import PoissonSampler as PoissonSampler
from ..training.batch_types import batch_leaves, batch_structure, map_batch
from ..training.loading import Load
from ..training.rng import seed_everything
from ..training.schedule import Indices
from ..training.trainer import Batches
from .stacking import gather_batch, is_stacking, stack_examples


def split_batch(indices: NDArray[np.int64], most: int) -> list[NDArray[np.int64]]:
    """Split the logical batch of one step into physical batches of at most ``most`` examples."""
    if most < 1:
        raise ConfigError(f"a physical batch needs at least one example, got {most}")
    return [indices[start : start + most] for start in range(0, len(indices), most)]


@dataclass(frozen=True, slots=True)
class MicroBatch:
    """A collated batch, its number of examples, the seed for its forward pass, and the index of each example.

    If ``error`` is set, it describes what a single example raised when it was loaded, and there is no batch.
    """

    batch: Any
    size: int
    seed: int
    members: Sequence[int] = ()
    error: str = ""


def micro_batches(
    data: Batches, indices: Indices, limit: int, secret: bytes, seed: int, *, secret_seeds: bool = False
) -> Iterator[MicroBatch]:
    """Yield the examples in batches of equal shape, on the host. This reseeds the process's generators.

    An example that cannot be read or collated gives a micro-batch with an ``error``.

    Args:
        data: the examples and their collate function.
        indices: the examples to load.
        limit: the largest batch size; must not depend on the data.
        secret: at most 64 bytes that the server does not know.
        seed: a public number that differs from step to step.
        secret_seeds: use secret seeds for single examples too. A task that may be batched needs this: whether it is
            batched can depend on the data, and must not change the distribution of its dropout masks.
    """
    host = replace(data, device=torch.device("cpu"), batched_reads="never")  # __getitems__ may mix examples

    def derive(purpose: str, index: int, size: int = 32) -> int:
        label = f"foedus/dp-sgd/{purpose}/{seed}/{index}".encode()
        return int.from_bytes(hashlib.blake2b(label, key=secret, digest_size=size).digest())

    def load(index: int) -> MicroBatch:
        seed_everything(derive("data", index, 8), data.device)
        try:
            batch = host.batch([index])
            own_seed = derive("model", index) if limit > 1 or secret_seeds else _hash_contents(batch, seed)
        except Exception as error:
            if is_out_of_memory(error):
                raise
            return MicroBatch(None, 0, 0, [index], f"{type(error).__name__}: {error}")
        return MicroBatch(batch, 1, own_seed, [index])

    for part in split_batch(indices, limit):
        members = part.tolist()
        if len(members) > 1 and is_stacking(data.collate):
            batch = gather_batch(host, part)
            if batch is None:
                seed_everything(derive("data", members[0]), data.device)
                batch = stack_examples(host, members)
            if batch is not None:
                yield MicroBatch(batch, len(members), derive("model", members[0]), members)
                continue
        loaded = [load(index) for index in members]
        yield from (single for single in loaded if single.error)
        singles = [single for single in loaded if not single.error]
        for places in _list_equal_shapes([single.batch for single in singles]):
            group = [singles[place] for place in places]
            batch, own = concatenate([one.batch for one in group]), [one.members[0] for one in group]
            yield MicroBatch(batch, len(own), group[0].seed, own)


def list_loads(
    indices: Indices, limit: int, secret: bytes, seed: int, *, secret_seeds: bool
) -> list[Load[list[MicroBatch]]]:
    """Divide the work of ``micro_batches`` into loads for a ``Prefetcher``, one per physical batch."""
    return [partial(_load, part, limit, secret, seed, secret_seeds) for part in split_batch(indices, limit)]


def _load(part: Indices, limit: int, secret: bytes, seed: int, secret_seeds: bool, data: Batches) -> list[MicroBatch]:
    return list(micro_batches(data, part, limit, secret, seed, secret_seeds=secret_seeds))


def group_by_shape(singles: Sequence[Any]) -> list[list[Any]]:
    """Group one-example batches that can be concatenated without padding."""
    return [[singles[place] for place in places] for places in _list_equal_shapes(singles)]


def _list_equal_shapes(singles: Sequence[Any]) -> list[list[int]]:
    groups: dict[Hashable, list[int]] = {}
    for number, single in enumerate(singles):
        leaves = batch_leaves(single)
        stackable = all(leaf is None or (isinstance(leaf, Tensor) and leaf.shape[:1] == (1,)) for leaf in leaves)
        shapes = (None if leaf is None else (leaf.shape, leaf.dtype) for leaf in leaves)
        key = (batch_structure(single), *shapes) if stackable else number
        groups.setdefault(key, []).append(number)
    return list(groups.values())


def concatenate(group: Sequence[Any]) -> Any:
    """Join one group of ``group_by_shape`` into a batch."""
    if len(group) == 1:
        return group[0]
    return map_batch(lambda *leaves: None if leaves[0] is None else torch.cat(leaves), *group)


def _hash_contents(batch: Any, seed: int) -> int:
    """Derive a seed from the batch. Contents of other types are skipped, which is safe: equal seeds leak nothing."""
    digest = hashlib.sha256(str(seed).encode())
    for leaf in batch_leaves(batch if batch_structure(batch) else [batch, getattr(batch, "__dict__", None)]):
        if isinstance(leaf, Tensor) and leaf.layout == torch.strided and not leaf.is_nested:
            digest.update((leaf.float() if leaf.dtype == torch.bfloat16 else leaf).numpy(force=True).tobytes())
        elif isinstance(leaf, np.ndarray) and not leaf.dtype.hasobject:
            digest.update(leaf.tobytes())
        elif isinstance(leaf, (str, bytes, int, float)):
            digest.update(repr(leaf).encode())
    return int.from_bytes(digest.digest()[:8])
