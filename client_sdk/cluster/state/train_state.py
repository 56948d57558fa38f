"""The state of training as named pieces: what a checkpoint keeps, and how it is put back.

Keys: ``model/TENSOR`` trainable weights and buffers, ``optimizer/TENSOR/KEY`` its moments, ``rate/TENSOR`` its learning
rate, ``local/RANK/BUFFER`` buffers that are in no state dict, ``shared`` what is the same on every rank, ``own/RANK``
what is not. Frozen weights are not among them: they come with the received model.
"""

from __future__ import annotations

import io
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol, TypeVar, cast

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

from ....errors import ConfigError, Corrupt, FoedusError
from ....layout import Role
from ...training.rng import random_state, set_random_state
from ..collective_errors import raise_on_all_ranks
from .shards import LocalShard, NamedTensor, iter_named_tensors, to_shard

ShardDict = dict[str, LocalShard]


class Stateful(Protocol):
    """Something beside the optimizer that moves with the steps; its state is tensors, numbers, text and collections."""

    def state_dict(self) -> dict[str, Any]:
        """What is to be kept."""
        ...

    def load_state_dict(self, state: dict[str, Any], /) -> None:
        """Go on from it."""
        ...


@dataclass(frozen=True, slots=True)
class StoredTensor:
    """Shape and dtype of a tensor in a checkpoint."""

    shape: tuple[int, ...]
    dtype: torch.dtype


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainState:
    """Everything of this rank that a step changes.

    Attributes:
        parts: the modules, unwrapped, with the task's own names.
        optimizers: what moves their parameters; None where a part has none to move.
        aliases: as in ``pieces.held``.
        shared: by name, what is the same on every rank, such as a learning rate's schedule or a loss scale.
        own: by name, what each rank has for itself, such as errors fed back into compressed gradients. It is dropped
            when a checkpoint is read over another arrangement of ranks, where it has no meaning.
    """

    parts: Sequence[nn.Module]
    optimizers: Sequence[Optimizer | None]
    aliases: Mapping[str, str] = field(default_factory=dict)
    shared: Mapping[str, Stateful] = field(default_factory=dict)
    own: Mapping[str, Stateful] = field(default_factory=dict)

    def to_shards(self) -> ShardDict:
        """The live state by key.

        Raises:
            ConfigError: an optimizer keeps something of a divided weight that cannot be told apart by rank.
        """
        rank = dist.get_rank()
        everything = tuple(iter_named_tensors(self.parts, self.aliases))
        found = dict(_model(everything, lambda name: f"local/{rank}/{name}"))
        for name, parameter, group, optimizer in self._moved(everything):
            rate = torch.tensor(float(group["lr"]), dtype=torch.float64)
            found[f"rate/{name}"] = to_shard(name, rate)
            for key, value in optimizer.state.get(parameter, {}).items():
                if isinstance(value, Tensor):
                    found[f"optimizer/{name}/{key}"] = _moment(name, key, value, parameter)
        if rank == 0:
            found["shared"] = _packed({name: one.state_dict() for name, one in self.shared.items()})
        own = {name: one.state_dict() for name, one in self.own.items()}
        found[f"own/{rank}"] = _packed({"random": random_state(), "own": own})
        return found

    def restore(
        self, stored: Mapping[str, StoredTensor], same_arrangement: bool, read: Callable[[ShardDict], None]
    ) -> None:
        """Put a checkpoint's state in place of the live one.

        Args:
            stored: what the checkpoint holds.
            same_arrangement: whether ranks and layout are those that wrote it, so that each rank finds its own
                random state again.
            read: fills pieces from the checkpoint, whatever boxes they were written as. A collective.

        Raises:
            Corrupt: on every rank: the checkpoint lacks a key, or holds a tensor of another shape.
        """
        rank = dist.get_rank()
        error: FoedusError | None = None
        everything = tuple(iter_named_tensors(self.parts, self.aliases))
        moved = self._moved(everything)
        packed = ["shared", f"own/{rank}"] if same_arrangement else ["shared"]
        try:
            model = _model(everything, _locals(stored, rank if same_arrangement else None))
            memory = _memory(stored, moved)
            memory |= {key: torch.zeros(_of(stored, key).shape, dtype=torch.uint8) for key in packed}
            wanted = dict(model) | {key: to_shard(key, value) for key, value in memory.items()}
            for key, piece in wanted.items():
                if _of(stored, key).shape != piece.shape:
                    raise Corrupt(f"the checkpoint holds {key!r} as {_of(stored, key).shape}, not as {piece.shape}")
        except FoedusError as wrong:
            error = wrong
        raise_on_all_ranks(error)
        read(wanted)
        for key, twin in model:
            if twin is not wanted[key]:
                twin.tensor.copy_(wanted[key].tensor)
        self._put_back(memory, moved)
        _give(self.shared, _unpacked(memory["shared"]))
        if same_arrangement:
            mine = _unpacked(memory[f"own/{rank}"])
            _give(self.own, mine["own"])
            set_random_state(mine["random"])

    def _moved(self, everything: Sequence[NamedTensor]) -> list[OptimizedParameter]:
        names = {one.value: one.name for one in everything}
        return [
            OptimizedParameter(names[parameter], parameter, group, optimizer)
            for optimizer in self.optimizers
            if optimizer is not None
            for group in optimizer.param_groups
            for parameter in group["params"]
        ]

    def _put_back(self, memory: Mapping[str, Tensor], moved: Sequence[OptimizedParameter]) -> None:
        """Give each optimizer its moments and rates, through its own door: it may want them on another device."""
        moments = _moments(memory)
        given: set[str] = set()
        for optimizer in self.optimizers:
            if optimizer is None:
                continue
            mine = [one for one in moved if one.optimizer is optimizer]
            state = optimizer.state_dict()
            numbers = [number for group in state["param_groups"] for number in group["params"]]
            state["state"] = {}
            for number, one in zip(numbers, mine, strict=True):
                found = moments.get(one.name)
                if found and one.name in given:  # a tied weight that another part moves too, with memory of its own
                    found = {kind: value.clone() for kind, value in found.items()}
                if found:
                    state["state"][number] = found
                    given.add(one.name)
            for group, saved in zip(optimizer.param_groups, state["param_groups"], strict=True):
                name = next(one.name for one in mine if one.group is group)
                saved["lr"] = float(memory[f"rate/{name}"])
            optimizer.load_state_dict(state)


class OptimizedParameter(NamedTuple):
    """A parameter under its name in the whole model, and what moves it."""

    name: str
    parameter: Tensor
    group: dict[str, Any]
    optimizer: Optimizer


def _model(everything: Sequence[NamedTensor], local: Callable[[str], str | None]) -> list[tuple[str, LocalShard]]:
    """Weights and buffers with their keys; a tied weight that two parts hold comes twice."""
    keyed = [(f"model/{one.name}" if one.persistent else local(one.name), one) for one in everything]
    return [(key, to_shard(one.name, one.value)) for key, one in keyed if key and one.role is not Role.FROZEN]


def _locals(stored: Mapping[str, StoredTensor], rank: int | None) -> Callable[[str], str | None]:
    """The key of a buffer that is in no state dict: a rank's own, or (None) that of the lowest rank which had it."""
    keys: dict[str, str] = {}
    found = [key.split("/", 2) for key in stored if key.startswith("local/")]
    for _, number, name in sorted(found, key=lambda key: int(key[1])):
        if rank is None or int(number) == rank:
            keys.setdefault(name, f"local/{number}/{name}")
    return keys.get


def _give(those: Mapping[str, Stateful], states: Mapping[str, dict[str, Any]]) -> None:
    for name, one in those.items():
        if name in states:
            one.load_state_dict(states[name])


def _memory(stored: Mapping[str, StoredTensor], moved: Sequence[OptimizedParameter]) -> dict[str, Tensor]:
    """Room for the rate of each parameter and for its stored moments, divided as the parameter is."""
    kept = _moments(stored)
    kinds = sorted(set().union(*kept.values()))
    memory: dict[str, Tensor] = {}
    for name, parameter, _, _ in moved:
        memory[f"rate/{name}"] = torch.zeros((), dtype=torch.float64)
        for kind in kinds if name in kept else ():  # no gradient had reached the others
            like = _of(stored, f"optimizer/{name}/{kind}")
            divided = like.shape == tuple(parameter.shape) and kind != "step"
            memory[f"optimizer/{name}/{kind}"] = (
                torch.zeros_like(parameter.detach(), dtype=like.dtype)
                if divided
                else torch.zeros(like.shape, dtype=like.dtype)
            )
    return memory


T = TypeVar("T")


def _moments(by_key: Mapping[str, T]) -> dict[str, dict[str, T]]:
    """What belongs to ``optimizer/TENSOR/KEY``, by tensor and key."""
    found: dict[str, dict[str, T]] = {}
    for key, value in by_key.items():
        kind, _, rest = key.partition("/")
        if kind == "optimizer":
            name, _, moment = rest.rpartition("/")
            found.setdefault(name, {})[moment] = value
    return found


def _moment(name: str, key: str, value: Tensor, parameter: Tensor) -> LocalShard:
    piece = to_shard(name, value)
    if value.numel() > 1 and tuple(value.shape) != tuple(parameter.shape) and isinstance(parameter, DTensor):
        raise ConfigError(
            f"the optimizer keeps {key!r} of {name!r} with another shape, {tuple(value.shape)}, than the weight has",
            hint="train this task without shard and tp, or with another optimizer",
        )
    return piece


def _of(stored: Mapping[str, StoredTensor], key: str) -> StoredTensor:
    if key not in stored:
        raise Corrupt(f"the checkpoint lacks {key!r}")
    return stored[key]


def _packed(state: dict[str, Any]) -> LocalShard:
    buffer = io.BytesIO()
    torch.save(state, buffer)
    return to_shard("", torch.frombuffer(bytearray(buffer.getvalue()), dtype=torch.uint8))


def _unpacked(packed: Tensor) -> dict[str, Any]:
    return cast(
        "dict[str, Any]", torch.load(io.BytesIO(packed.numpy().tobytes()), map_location="cpu", weights_only=True)
    )
