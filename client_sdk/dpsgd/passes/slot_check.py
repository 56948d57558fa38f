"""Find the slots of a pass that round alike, by filling all of them with one synthetic example."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Iterable
from contextlib import AbstractContextManager
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from ...training.schedule import Indices
from ..loading.failures import release_frames
from ..vmap.group import ExampleGroup, is_dense
from .fixed import SlotClasses

# The vectorised and the scalar loop of these operators agree in every bit.
_EXACT = frozenset(
    """
    abs add bitwise_and bitwise_not bitwise_or bitwise_xor clamp clamp_max clamp_min clone div eq ge gt isinf isnan le
    logical_and logical_not logical_or lt masked_fill maximum minimum mul nan_to_num ne neg relu rshift rsub sign sgn
    sub threshold_backward where
    """.split()  # noqa: SIM905
)
_GRAIN = 32768  # a CPU's elementwise kernels give each thread at least this many values
_VECTOR_BYTES = (32, 64, 128)  # that one iteration of their loop takes with NEON, AVX2 and AVX-512

# Runs a pass. It calls its argument with the group before the forward pass, and returns tensors with a row per slot.
Trial = Callable[[Callable[[ExampleGroup], None]], list[Tensor]]


def find_slot_classes(size: int, trials: Iterable[Callable[[], AbstractContextManager[Trial]]]) -> SlotClasses:
    """Return the classes in which all results are equal. They hold for the courses that two finite trials took."""
    classes, counts = np.zeros(size, np.int64), Counter[Hashable]()
    for open_trial in trials:
        comparison = _Comparison(classes)
        try:
            with open_trial() as run, comparison:
                results = run(comparison.watch)
        except Exception as error:  # noqa: BLE001  (the task may reject synthetic values)
            release_frames(error)
            continue
        for values_B in results:
            comparison.compare(values_B)
        classes = comparison.classes
        if comparison.has_scalar_tail or classes.max() == size - 1:
            return SlotClasses(np.arange(size))
        if comparison.group is not None and all(values_B.isfinite().all() for values_B in results):
            counts[tuple(comparison.group.course)] += 1
    courses = {course for course, count in counts.items() if count > 1}
    return SlotClasses(classes if courses else np.arange(size), courses)


class _Comparison(TorchDispatchMode):
    """Compares the rows of every tensor that the task's code receives.

    A difference in the last few values of a tensor shows too rarely in random trials. The mode therefore also notes
    whether an operator leaves such values to its scalar loop.
    """

    def __init__(self, classes: Indices) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.classes = classes
        self.has_scalar_tail = False
        self.group: ExampleGroup | None = None

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False

    def watch(self, group: ExampleGroup) -> None:
        self.group, group.observe = group, self.compare

    def compare(self, values_B: Tensor) -> None:
        """Divide the classes whose rows differ."""
        with torch._C.DisableTorchFunction(), torch._C._DisableTorchDispatch():
            if not is_dense(values_B) or not values_B.numel() or not values_B.is_floating_point():
                return
            rows = values_B.detach().reshape(len(values_B), -1).nan_to_num(0.0).cpu()
            firsts = np.unique(self.classes, return_index=True)[1]
            if not torch.equal(rows, rows[torch.from_numpy(firsts[self.classes])]):
                numbers: dict[Hashable, int] = {}
                keys = zip(self.classes, map(np.ndarray.tobytes, rows.double().numpy()), strict=True)
                self.classes = np.array([numbers.setdefault(key, len(numbers)) for key in keys])

    def __torch_dispatch__(self, func: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        with torch._C.DisableTorchFunction():  # otherwise the pass's course would include this call
            result = func(*args, **(kwargs or {}))
            is_real = is_dense(result) and result.is_cpu and result.is_floating_point()
        if torch.Tag.pointwise in func.tags and is_real:
            name = func.overloadpacket.__name__.strip("_")
            is_square = name == "pow" and not isinstance(args[1], Tensor) and args[1] in (1, 2)
            is_exact = is_square or (name in _EXACT and (kwargs or {}).get("alpha", 1) == 1)
            if not is_exact and result.numel() % len(self.classes) == 0:  # otherwise it has no row per slot
                self.has_scalar_tail |= _has_scalar_tail(result.numel(), result.itemsize)
        return result


def _has_scalar_tail(num_values: int, itemsize: int) -> bool:
    chunk = -(-num_values // max(1, min(torch.get_num_threads(), -(-num_values // _GRAIN))))
    widths = (num_bytes // itemsize for num_bytes in _VECTOR_BYTES)
    return any(num_values > width and (num_values % width or chunk % width) for width in widths)
