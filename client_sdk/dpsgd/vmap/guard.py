"""Stop operators that reach ``vmap`` without passing a function mode, as those of TorchScript and C++ extensions do."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NoReturn
from weakref import WeakValueDictionary

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode, _pop_mode, _push_mode

from ..gradients.provenance import list_tensors

# ``torch.from_numpy``, ``Variable`` and ``vmap`` itself call these. They neither read nor write a value.
_VIEWS = frozenset({"aten::alias", "aten::detach", "aten::expand", "aten::lift_fresh", "aten::permute"})


class OperatorGuard(TorchDispatchMode):
    """A dispatch mode that is active while the task's code runs, and paused for each call that foedus has checked.

    It sees tensors after ``vmap`` has unwrapped them, so it accepts only those that are known to be shared.
    """

    def __init__(self, refuse: Callable[[str], NoReturn]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._refuse = refuse
        self._shared: WeakValueDictionary[int, Tensor] = WeakValueDictionary()
        self.is_active = False

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # the pass runs eagerly, and importing Dynamo takes a second

    def switch(self, is_active: bool) -> bool:
        """Activate or pause the guard, and return its earlier state. A paused guard is off the stack, for speed."""
        was_active = self.is_active
        if is_active and not was_active:
            _push_mode(self)
        elif was_active and not is_active and (top := _pop_mode()) is not self:
            _push_mode(top)
            self._refuse("the model or the loss uses a TorchDispatchMode")  # it would see the whole group
        self.is_active = is_active
        return was_active

    def share(self, result: Any) -> None:
        """Note that a result was computed without any example."""
        for tensor in list_tensors([result]):
            self._shared[id(tensor)] = tensor

    def _is_shared(self, tensor: Tensor) -> bool:
        if id(tensor) in self._shared:
            return True
        if isinstance(tensor, nn.Parameter):
            return True
        return not tensor.dim()  # a group's values have a dimension for its examples

    def __torch_dispatch__(self, func: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        tensors = list_tensors([*args, *(kwargs or {}).values()])
        with torch._C.DisableTorchFunction():
            is_shared = all(map(self._is_shared, tensors))
            if not is_shared and func.name() not in _VIEWS:
                self._refuse(f"the model or the loss calls {func.name()} from TorchScript or a compiled extension")
            result = func(*args, **(kwargs or {}))
        if is_shared:
            self.share(result)
        return result
