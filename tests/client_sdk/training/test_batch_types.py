"""Batches keep their types when they are moved, joined for DP-SGD or stacked for vectorised simulation."""

from collections import UserDict, defaultdict, namedtuple
from collections.abc import MutableMapping
from dataclasses import dataclass
from types import MappingProxyType, SimpleNamespace

import pytest
import torch
from foedus.client_sdk.dpsgd.loading.sampling import concatenate, group_by_shape
from foedus.client_sdk.training.batch_types import batch_leaves, to_device
from torch.nn.utils.rnn import pack_sequence

META = torch.device("meta")


@dataclass(frozen=True, slots=True)
class Frozen:
    x: torch.Tensor
    mask: torch.Tensor | None = None


class Encoding(UserDict):
    x = property(lambda self: self["x"])


class Mirrored(dict):
    def __init__(self, **values):
        super().__init__(**values)
        self.__dict__ = self


class Dotted(dict):
    __getattr__ = dict.__getitem__


class Wrapper(MutableMapping):
    def __init__(self, **values):
        self._values = values

    def __getitem__(self, key):
        return self._values[key]

    def __setitem__(self, key, value):
        self._values[key] = value

    def __delitem__(self, key):
        del self._values[key]

    def __iter__(self):
        return iter(self._values)

    def __len__(self):
        return len(self._values)


KINDS = [Frozen, Encoding, Mirrored, Dotted, Wrapper, SimpleNamespace, namedtuple("Named", "x"), dict]
KINDS += [lambda x: defaultdict(list, x=x), lambda x: MappingProxyType({"x": x})]


def read(batch):
    return batch.x if hasattr(batch, "x") else batch["x"]


@pytest.mark.parametrize("kind", KINDS)
def test_moving_keeps_the_type_and_the_original(kind):
    batch = kind(x=torch.ones(2))
    moved = to_device([batch], META)[0]
    assert type(moved) is type(batch)
    assert read(moved).is_meta
    assert read(batch).is_cpu


@pytest.mark.parametrize("kind", KINDS)
def test_single_examples_are_joined_in_their_own_type(kind):
    singles = [kind(x=torch.full((1, length), value)) for value, length in enumerate([3, 4, 3])]
    same, other = group_by_shape(singles)
    joined = concatenate(same)
    assert type(joined) is type(singles[0])
    assert read(joined).tolist() == [[0, 0, 0], [2, 2, 2]]
    assert len(other) == len(read(singles[0])) == 1


def test_a_joined_batch_keeps_no_attribute_of_only_its_first_example():
    singles = [Encoding(x=torch.ones(1)) for _ in range(2)]
    for number, single in enumerate(singles):
        single.words, single.language = [number], "en"
    joined = concatenate(singles)
    assert (joined.words, joined.language) == (None, "en")


def test_an_object_with_its_own_method_moves_itself():
    class Graph:
        nodes = torch.ones(2)

        def to(self, device):
            self.nodes = self.nodes.to(device)

    graph, packed = to_device((Graph(), pack_sequence([torch.ones(2)])), META)
    assert graph.nodes.is_meta
    assert [leaf.device.type for leaf in batch_leaves(packed)[:2]] == ["meta", "cpu"]
