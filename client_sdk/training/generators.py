"""The global random generators, which foedus seeds for each batch. This module does not import torch.

Each of MONAI's transforms has its own ``RandomState``. Seeded when the dataset is built, it would repeat the same
patches in every round. Under DP-SGD, adding one example would also shift the patches of all that are read after it.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterable
from functools import partial
from types import FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np

GENERATOR_LOCK = threading.RLock()  # held by whoever has seeded the global generators

MAX_ITEMS = 256  # a longer list holds examples, not datasets or transforms


def use_global_generator(dataset: object) -> None:
    """Replace the generator of each MONAI transform that a dataset refers to."""
    randomizable = getattr(sys.modules.get("monai.transforms.transform"), "Randomizable", None)
    pending, seen = [dataset] if randomizable else [], set()
    while pending:
        if id(value := pending.pop()) not in seen:
            seen.add(id(value))
            if randomizable and isinstance(value, randomizable):
                vars(value)["R"] = np.random.mtrand._rand
            pending += _list_references(value)


def _list_references(value: Any) -> Iterable[object]:
    if isinstance(value, list | tuple | dict):
        return () if len(value) > MAX_ITEMS else value.values() if isinstance(value, dict) else value
    if isinstance(value, partial):
        return value.func, *value.args, *value.keywords.values()
    if isinstance(value, MethodType):
        return value.__self__, value.__func__
    if isinstance(value, FunctionType):
        if (value.__module__ or "").partition(".")[0] in ("foedus", "monai", "numpy", "torch"):
            return ()
        return *map(value.__globals__.get, value.__code__.co_names), *map(_read_cell, value.__closure__ or ())
    if isinstance(value, type | ModuleType) or hasattr(type(value), "__array__"):
        return ()
    return *getattr(value, "__dict__", {}).values(), getattr(type(value), "__getitem__", None)


def _read_cell(cell: Any) -> object:
    try:
        return cell.cell_contents
    except ValueError:  # the variable is not assigned yet
        return None
