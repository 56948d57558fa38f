"""Let the hooks of FSDP2 and tensor parallelism run in a pass under ``vmap``, which supports no collectives.

Such a hook only moves or converts values, so it can work on the tensors of the whole group. A task's own hooks stay
under ``vmap``, where they see one example.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from torch import nn

from ...dpsgd.vmap.group import get_mapping_group, is_batched
from ...training.batch_types import map_batch


def call_outside_vmap(function: Callable[[Any], Any], values: Any) -> Any:
    """Return ``function(values)``, which must keep the nesting of the values and the rows of each tensor.

    Under ``vmap``, each batched tensor that the function gets has an additional first dimension for the examples.
    """
    group = get_mapping_group()
    if group is None:
        return function(values)

    def unwrap(leaf: Any) -> Any:
        return group.unwrap(leaf) if is_batched(leaf) else leaf

    def wrap(before: Any, after: Any) -> Any:
        return group.wrap(after) if is_batched(before) else after

    with group.suspend():
        return map_batch(wrap, values, function(map_batch(unwrap, values)))


@contextmanager
def hooks_outside_vmap(module: nn.Module) -> Iterator[None]:
    """Make the forward hooks that the block registers run outside ``vmap``. Its pre-hooks must take ``kwargs``."""
    pre_hooks = module._forward_pre_hooks
    hooks = module._forward_hooks
    earlier = {*pre_hooks, *hooks}
    yield
    for key in pre_hooks.keys() - earlier:
        pre_hooks[key] = partial(_call_pre_hook, pre_hooks[key])
    for key in hooks.keys() - earlier:
        hooks[key] = partial(_call_hook, hooks[key])


def _call_pre_hook(hook: Callable[..., Any], module: nn.Module, args: Any, kwargs: Any) -> Any:
    return call_outside_vmap(lambda inputs: hook(module, *inputs), (args, kwargs))


def _call_hook(hook: Callable[..., Any], module: nn.Module, args: Any, output: Any) -> Any:
    return call_outside_vmap(partial(hook, module, args), output)
