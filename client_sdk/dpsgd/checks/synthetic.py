"""Synthetic examples, which have the structure, dtypes and shapes of a real one and none of its values."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import PurePath
from typing import Any, Literal, NoReturn

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ...training.batch_types import batch_leaves, batch_structure, copy_leaf, describe_batch, has_subclass, map_batch
from ...training.loading import Collate, collate_copies
from ..loading.sampling import concatenate, group_by_shape
from ..loading.stacks import is_dense

# No single distribution suits probabilities, flags, lengths, class indices and tokens, so the checks try each of these.
Fill = Literal["unit", "binary", "ones", "wide"]
FILLS: tuple[Fill, ...] = ("unit", "binary", "ones", "wide")

_MOST_CLASSES = 16
_WORDS = ("the", "of", "and", "one", "two", "red", "blue", "left")


@dataclass(frozen=True, slots=True)
class Source:
    """An example or a batch of one to imitate, and the function that merges such imitations into a batch.

    With ``keeps_subclasses``, each tensor has the class of the original, but none of its attributes.
    """

    original: Any
    merge: Collate
    keeps_subclasses: bool = False

    def make_batch(self, fill: Fill, seeds: Sequence[int]) -> Any:
        """Return a batch with one synthetic example for each seed."""
        examples = [synthesize(self.original, fill, seed) for seed in seeds]
        if self.keeps_subclasses:
            examples = [map_batch(_copy_class, self.original, example) for example in examples]
        return self.merge(examples)


@dataclass(frozen=True, slots=True)
class Template:
    """A real example, its batch of one, and the task's collate function."""

    example: Any
    single: Any
    collate: Collate

    def list_sources(self, *, subclasses_first: bool = False) -> list[Source]:
        """Return the ways to imitate the example. There are none if it holds objects of unknown types."""
        # Collated values have the real shapes. Values before the collate function give valid masks and tokens.
        sources = Source(self.single, stack_singles), Source(self.example, partial(collate_copies, self.collate))
        plain = [source for source in sources if can_synthesize(source.original)]
        typed = [
            replace(one, keeps_subclasses=True) for one in plain if any(map(has_subclass, batch_leaves(one.original)))
        ]
        typed.reverse()  # a collate function gives a subclass the attributes of a batch
        return typed + plain if subclasses_first else plain + typed

    def list_singles(self, *, subclasses_first: bool = False) -> list[Callable[[], Any]]:
        """Return a function for each source and fill, which makes a synthetic batch of one."""
        sources = self.list_sources(subclasses_first=subclasses_first)
        return [partial(source.make_batch, fill, [0]) for source in sources for fill in FILLS]


def stack_singles(singles: list[Any]) -> Any:
    """Concatenate batches of one. Several of them must hold only tensors with one row."""
    (group,) = group_by_shape(singles)
    return concatenate(group)


def stack_copies(singles: list[Any]) -> Any:
    """Concatenate batches of one into a new batch, which a pass may change."""
    return map_batch(copy_leaf, stack_singles(singles))


class UnreadText:
    """Replaces a string of the batch, such as a file name. It calls ``refuse`` if the task reads it."""

    def __init__(self, refuse: Callable[[str], NoReturn]) -> None:
        self._end_pass = refuse

    def _refuse(self, *_arguments: Any) -> NoReturn:
        self._end_pass("the model or the loss reads a string of the batch")

    def __getattr__(self, name: str) -> Any:
        getattr("", name)  # hasattr() must answer as for a string
        self._refuse()

    __class__ = str  # type: ignore[assignment]
    __eq__ = __lt__ = __le__ = __gt__ = __ge__ = __hash__ = __repr__ = __format__ = _refuse
    __len__ = __iter__ = __getitem__ = __add__ = __radd__ = __int__ = __float__ = _refuse


def can_synthesize(template: Any) -> bool:
    """Return whether ``synthesize`` can replace every value in an example or a batch."""
    return all(map(_is_supported, batch_leaves(template)))


def synthesize(template: Any, fill: Fill, seed: int) -> Any:
    """Return a copy of an example or a batch with random values, in plain tensors."""
    return map_batch(partial(_synthesize_leaf, fill, np.random.default_rng([FILLS.index(fill), seed])), template)


def describe_schema(template: Any) -> Hashable:
    """Return a value that is equal for examples or batches with the same structure, types and shapes."""
    leaves = batch_leaves(template)
    types = ((type(leaf), getattr(leaf, "dtype", None), getattr(leaf, "shape", None)) for leaf in leaves)
    return batch_structure(template), *map(repr, types)


def describe_shapes(single: Any) -> Hashable | None:
    """Return what is equal for batches of one that can share a pass, or None if such a batch has to run alone.

    Python numbers must be equal within a pass. One that is neither a size nor a class is probably unique.
    """
    leaves = batch_leaves(single)
    sizes = [size for leaf in leaves if is_dense(leaf) for size in leaf.shape]
    for leaf in leaves:
        is_small = type(leaf) in (bool, int) and abs(leaf) <= max(_MOST_CLASSES, *sizes, 0)
        if not (is_dense(leaf) or leaf is None or isinstance(leaf, str) or is_small):
            return None
    return describe_batch(_describe_shape, single)


def _describe_shape(leaf: Any) -> Hashable:
    if isinstance(leaf, Tensor):
        return leaf.shape, leaf.dtype
    return str if isinstance(leaf, str) else repr(leaf)


def imitate(batch: Any, fill: Fill, seed: int) -> Any:
    """Return a batch or a stack with synthetic tensors and strings. It keeps the Python numbers."""
    return map_batch(_keep_number, batch, synthesize(batch, fill, seed))


def vary(batch: Any, fill: Fill, seed: int, size: int = 1) -> Any:
    """Like ``imitate``, but keep an example's single integers. A length or an offset has few valid values."""

    def choose(original: Any, synthetic: Any) -> Any:
        is_single = isinstance(original, Tensor) and original.numel() == size and not original.is_floating_point()
        return original.clone() if is_single else synthetic

    return map_batch(choose, batch, imitate(batch, fill, seed))


def _keep_number(original: Any, synthetic: Any) -> Any:
    return original if isinstance(original, int) else synthetic


def _copy_class(original: Any, synthetic: Any) -> Any:
    if not has_subclass(original):
        return synthetic
    with suppress(Exception):  # the constructor sets default attributes, but may need more arguments
        if (built := type(original)(synthetic)).shape == synthetic.shape and built.dtype == synthetic.dtype:
            return built
    return synthetic.as_subclass(type(original))


def _is_supported(leaf: Any) -> bool:
    if isinstance(leaf, Tensor):
        return leaf.layout == torch.strided and not (leaf.is_nested or leaf.is_quantized)
    if isinstance(leaf, (np.ndarray, np.generic)) and not isinstance(leaf, str):
        return leaf.dtype.kind in "biufc"
    return leaf is None or isinstance(leaf, (int, float, str, PurePath))


def _synthesize_leaf(fill: Fill, generator: np.random.Generator, leaf: Any) -> Any:
    if leaf is None:
        return None
    if isinstance(leaf, str | PurePath):
        text = " ".join(generator.choice(_WORDS, 8))
        return text if isinstance(leaf, str) else type(leaf)(text)
    if isinstance(leaf, Tensor):
        is_real = leaf.is_floating_point() or leaf.is_complex()
        return torch.from_numpy(_draw(fill, generator, tuple(leaf.shape), is_real)).to(leaf.dtype)
    array = np.asarray(leaf)
    values = _draw(fill, generator, array.shape, array.dtype.kind in "fc").astype(array.dtype)
    return values if isinstance(leaf, np.ndarray) else values[()] if isinstance(leaf, np.generic) else values.item()


def _draw(fill: Fill, generator: np.random.Generator, shape: tuple[int, ...], is_real: bool) -> NDArray[Any]:
    values: Any
    if not is_real:
        low, high = {"ones": (1, 1), "wide": (1, 4)}.get(fill, (0, 1))
        values = generator.integers(low, high, shape, endpoint=True)
    elif fill == "wide":
        values = 2 * generator.standard_normal(shape)
    else:
        unit = generator.random(shape)
        values = unit if fill == "unit" else np.round(unit) if fill == "binary" else np.minimum(1, 2 * unit)
    return np.asarray(values)
