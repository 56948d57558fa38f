"""Let the hooks of FSDP2 and tensor parallelism run in a pass under ``vmap``, which supports no collectives.

Such a hook only moves or converts values, so it can work on the tensors of the whole group. A task's own hooks stay
under ``vmap``, where they see one example.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from torch import nn

from ...dpsgd.vmap.group import get_mapping_group, is_batched
from ...training.batch_types import map_batch


def call_outside_vmap(function: Callable[[Any], Any], values: Any) -> Any:
    """Return ``function(values)``, which must keep the nesting of the values and the rows of each tensor.

    Under ``vmap``, each batched tensor that the function gets has an additional first dimension for the examples.
    """
    detour = _Detour()
    with detour:
        return detour.wrap(function(detour.unwrap(values)))


@contextmanager
def hooks_outside_vmap(module: nn.Module) -> Iterator[None]:
    """Run outside ``vmap`` the pre-hooks that the block prepends and the forward hooks that it appends."""
    detour = _Detour()
    module.register_forward_pre_hook(lambda _, *inputs: detour.wrap(inputs), prepend=True, with_kwargs=True)
    module.register_forward_hook(lambda _, _args, output: detour.unwrap(output))
    yield
    module.register_forward_pre_hook(lambda _, *inputs: detour.unwrap(inputs), prepend=True, with_kwargs=True)
    module.register_forward_hook(lambda _, _args, output: detour.wrap(output))
    module.register_forward_hook(lambda *_: detour.close(), always_call=True)  # if a hook in between has raised


class _Detour(ExitStack):
    """Suspends ``vmap``, if it is running, from ``unwrap`` until ``wrap`` or ``close``."""

    _before: tuple[Any, Any] | None = None

    def unwrap(self, values: Any) -> Any:
        if (group := get_mapping_group()) is None:
            return values
        self.enter_context(group.suspend())
        self._before = group, values
        self.callback(setattr, self, "_before", None)
        return map_batch(lambda leaf: group.unwrap(leaf) if is_batched(leaf) else leaf, values)

    def wrap(self, values: Any) -> Any:
        if self._before is None:
            return values
        group, before = self._before
        with self:
            return map_batch(lambda old, new: group.wrap(new) if is_batched(old) else new, before, values)
