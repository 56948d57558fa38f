"""Datasets of encoded examples, and their collation into padded batches."""

from __future__ import annotations

import copy
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset

from ....core.class_names import locate_names
from ....errors import ConfigError
from ...data.people.columns import Person, read_id, read_ids
from .encoding import TARGET_COLUMNS, Encoder, Example
from .objectives import IGNORED, OBJECTIVES
from .source import ModelSource

PERSON_COLUMN = "person_id"  # an attribute of _EncodedRows, and a key in the examples of a stream
PAD_MULTIPLE = 16  # DP-SGD pads each example alone and batches only equal shapes, so there should be few lengths


def encode_dataset(data: Any, encoder: Encoder, person: Person | None = None) -> Any:
    """Return a dataset that encodes the rows of ``data`` as they are read, or None for None.

    Raises:
        ConfigError: ``data`` is not a collection of rows, or a function that returns one.
    """
    rows = data() if callable(data) else data
    if rows is None:
        return None
    if isinstance(rows, str | Mapping | DataLoader) or not (hasattr(rows, "__getitem__") or isinstance(rows, Iterable)):
        raise ConfigError(
            f"the data is a {type(rows).__name__}, expected a collection of rows",
            hint='pass a list of mappings or one split of a dataset, such as dataset["train"]',
        )
    if isinstance(rows, Iterator):
        raise ConfigError("the data is an iterator, which can be read only once", hint="pass a list of its rows")
    if hasattr(rows, "iloc"):  # a data frame is indexed by column
        rows = rows.to_dict("records")
    encoder = replace(encoder, stored_names=_find_stored_names(rows, encoder))
    indexed = hasattr(rows, "__len__") and hasattr(rows, "__getitem__") and not isinstance(rows, IterableDataset)
    return (_EncodedRows if indexed else _EncodedStream)(rows, encoder, person)


def _find_stored_names(rows: Any, encoder: Encoder) -> Sequence[str] | None:
    """Return the names of a ``datasets.ClassLabel`` column, whose numbering can differ from site to site."""
    names, source = _read_class_label(rows, encoder), encoder.source
    if names and encoder.keeps_numbers and OBJECTIVES[source.objective].has_classes:
        return [str(name) for name in source.class_names]
    if not names or not OBJECTIVES[source.objective].has_classes or source.labels:
        return names or None
    own = {str(name).casefold(): str(name) for name in source.class_names}
    if all(name.casefold() in own for name in names):
        return [own[name.casefold()] for name in names]
    if len(names) != len(own):  # a site that lacks a class would number the others differently
        raise ConfigError(
            "the ClassLabel column matches the model's classes neither by name nor in number",
            hint="pass all classes as labels=[...], in the same order at every site",
        )
    return None


def _read_class_label(rows: Any, encoder: Encoder) -> Sequence[str] | None:
    features = getattr(rows, "features", None)
    if not isinstance(features, Mapping):
        return None
    feature = features.get(encoder.target or next((name for name in TARGET_COLUMNS if name in features), None))
    return getattr(getattr(feature, "feature", feature), "names", None)


@dataclass(frozen=True, eq=False)
class _Encoded:
    rows: Any
    encode: Encoder
    person: Person | None = None

    @property
    def classes(self) -> Sequence[str] | None:
        """The names of a ``ClassLabel`` column whose numbers the encoder keeps, for comparison with the run's."""
        if self.encode.stored_names is not None:
            return None
        return _read_class_label(self.rows, self.encode)

    @property
    def converted_classes(self) -> Sequence[str] | None:
        """The names of a ``ClassLabel`` column whose numbers the encoder changes."""
        names = self.encode.stored_names or ()
        positions = locate_names(names, [str(name) for name in self.encode.source.class_names]) if names else []
        return names if any(position not in (None, number) for number, position in enumerate(positions)) else None


class _EncodedRows(_Encoded):
    @property
    def person_id(self) -> Sequence[Any] | None:
        """Each row's person ID, read without tokenizing."""
        return None if self.person is None else read_ids(self.rows, self.person)

    @property
    def source_rows(self) -> Any:
        """The rows before encoding, which show whether one is listed twice."""
        return self.rows

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, index: int) -> Example:
        return self.encode(self.rows[int(index)])


class _EncodedStream(_Encoded, IterableDataset[Example]):
    def __iter__(self) -> Iterator[Example]:
        for row in self.rows:
            yield self.encode(row) | ({} if self.person is None else {PERSON_COLUMN: read_id(row, self.person)})


@dataclass(frozen=True, eq=False)
class Collator:
    """Pads a batch to a multiple of ``PAD_MULTIPLE`` tokens, and a long one to one of four lengths per power of two.

    Padding goes on the right, so it shifts no position.
    """

    source: ModelSource
    max_length: int | None
    has_target: bool = False

    @property
    def tokenizer(self) -> Any:
        """A tokenizer for the exported model, which truncates and pads as the task does, or None."""
        tokenizer = copy.deepcopy(self.source.tokenizer)
        if tokenizer is None:
            return None
        tokenizer.model_max_length = self.max_length or self.source.max_length
        if self.source.objective == "causal-lm":  # a prompt loses its beginning, and generation pads on the left
            tokenizer.truncation_side = "left" if self.has_target else "right"
        else:
            tokenizer.padding_side, tokenizer.pad_token_id = "right", self.source.pad_id
        return tokenizer

    def __call__(self, examples: Sequence[Example]) -> Example:
        return {key: self._merge(key, [example[key] for example in examples]) for key in examples[0]}

    def _merge(self, key: str, values: list[Tensor]) -> Tensor:
        if key == "pixel_values" or not values[0].ndim:
            return torch.stack(values)
        virtual = self.source.num_virtual_tokens if key == "labels" and self.source.objective != "seq2seq" else 0
        longest = max(map(len, values)) - virtual
        multiple = max(PAD_MULTIPLE, (1 << longest.bit_length()) // 8)
        rounded = min(longest + -longest % multiple, self.max_length or self.source.max_length)
        padding = IGNORED if key == "labels" else self.source.pad_id if key.endswith("input_ids") else 0
        batch = values[0].new_full((len(values), virtual + max(longest, rounded), *values[0].shape[1:]), padding)
        for row, value in zip(batch, values, strict=True):
            row[: len(value)] = value
        return batch
