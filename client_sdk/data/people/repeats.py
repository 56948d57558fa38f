"""Find evidence that people have several records, although no person is named. This module does not import torch.

The evidence only ever refuses private work. It never groups or changes records. Its descriptions stay at the site.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import numpy as np

from ....errors import ConfigError
from ..held_out.keyed_splits import KeyedSplit, list_splits_of
from ..held_out.records import has_class
from .contents import locate_examples
from .identifiers import People, spell_id

PERSON_FIX = "set person= in the task to the ID of each example's patient, or person=False to protect single examples"
_PERSON = r"pat|patient|patienten|person|subj|subject|participant"
_CERTAIN_NAME = re.compile(rf"mrn|usubjid|({_PERSON})id|(pat|patient|patienten)(no|nr|nbr|num|number)")
_POSSIBLE_NAME = re.compile(rf"id|pid|recordid|studyid|({_PERSON})(no|nr|nbr|num|number)?")
_MAX_CATEGORIES = 20


def refuse_repeats(task: str, evidence: str = "") -> ConfigError:
    """Return the refusal. Its message may go to the server, so only its hint has the evidence."""
    return ConfigError(f"task {task!r} must name its person for differential privacy: {PERSON_FIX}", hint=evidence)


def is_id_name(name: str, *, certain: bool = False) -> bool:
    """Return whether a column is named like a person ID. Names such as "id" and "subject" are not ``certain``."""
    folded = re.sub(r"[\W_]+", "", name.casefold())
    return bool(_CERTAIN_NAME.fullmatch(folded) or (not certain and _POSSIBLE_NAME.fullmatch(folded)))


def describe_repeated_ids(name: str, cells: Iterable[Any]) -> str:
    """Say how often the IDs in a column repeat. Return "" if they do not, or if the cells look like categories."""
    ids = list(filter(None, map(spell_id, cells)))
    num_ids = len(set(ids))
    if not 1 < num_ids < len(ids):
        return ""
    if not is_id_name(name, certain=True) and num_ids <= _MAX_CATEGORIES and 2 * num_ids < len(ids):
        return ""
    return f"the column {name!r} has only {num_ids:,} different values in {len(ids):,} rows"


def describe_stored_ids(examples: Any, find_copies: Callable[[], People | None]) -> str:
    """Call ``describe_repeated_ids`` for the IDs that a dataset stores. It loads no example, and counts copies once."""
    sources, source_N, index_N = locate_examples(examples)
    for number, source in enumerate(sources):  # two tables may number their people alike
        for name, cells in _list_id_columns(source):
            own_N = source_N == number
            if not describe_repeated_ids(name, (cells[index] for index in index_N[own_N].tolist())):
                continue
            if (records := find_copies()) is not None:
                own_N &= np.isin(np.arange(len(own_N)), [copies[0] for copies in records.examples])
            if found := describe_repeated_ids(name, (cells[index] for index in index_N[own_N].tolist())):
                return found
    return ""


def _list_id_columns(source: Any) -> Iterator[tuple[str, Sequence[Any]]]:
    def select(names: Iterable[Any]) -> list[str]:
        return [name for name in names if isinstance(name, str) and is_id_name(name, certain=True)]

    if has_class(source, "datasets.arrow_dataset", "Dataset"):
        for name in select(source.column_names):
            yield name, list(source.with_format(None)[name])
    elif has_class(source, "monai.data.dataset", "Dataset") and len(getattr(source, "data", ())) == len(source):
        yield from _list_id_columns(source.data)
    elif type(source) in (list, tuple):  # a subclass may load its items
        for name in select(source[0] if source and isinstance(source[0], dict) else ()):
            yield name, [row.get(name) if isinstance(row, dict) else None for row in source]
    else:
        for name in select(getattr(source, "__dict__", ())):
            cells = getattr(source, name)
            is_column = isinstance(cells, list | tuple) or bool(getattr(cells, "shape", ()))
            if is_column and len(cells) == len(source):
                yield name, list(cells)


def describe_repeated_keys(
    count: Callable[[], int], function: Any, other: Any, files: Iterable[str], *, held_out: bool
) -> str:
    """Say why a set must have several examples for one key of ``split_records``, or return "".

    Code may convert a part in any way, so only sizes are compared. A set that has combined each person's records has
    no more examples than keys.

    Args:
        count: Returns the number of examples in the set, without copies.
        function: The ``SeededData`` that has returned the set.
        other: The task's other data function, with which it may share a cache.
        files: The task's source files, which may have split the data beforehand.
    """
    own: list[KeyedSplit] = list(getattr(function, "splits", ()))
    splits = own or list(getattr(other, "splits", ())) or list_splits_of(files)
    parts = [(size, len(keys)) for split in splits for size, keys in zip(split.sizes, split.keys, strict=True)]
    if all(size == num_keys for size, num_keys in parts):
        return ""
    num_examples = count()
    if any(num_keys == num_examples for _, num_keys in parts):
        return ""
    for size, num_keys in parts:
        if size == num_examples:
            return f"{size:,} examples have only {num_keys:,} different keys in split_records"
    if not own and (held_out or num_examples > sum(size for size, _ in parts)):  # the set has another source
        return ""
    most = _count_keys(keys for split in splits for keys in _drop_smallest(split))
    if num_examples <= most or num_examples == _count_keys(keys for split in splits for keys in split.keys):
        return ""
    return f"{num_examples:,} examples have at most {most:,} different keys in split_records"


def _drop_smallest(split: KeyedSplit) -> list[Any]:
    """Return the keys of the parts that one set may join."""
    filled = sorted(filter(len, split.keys), key=len)
    return filled[1:] or filled


def _count_keys(parts: Iterable[Any]) -> int:
    return len(np.unique(np.concatenate([np.empty(0, np.uint64), *parts])))
