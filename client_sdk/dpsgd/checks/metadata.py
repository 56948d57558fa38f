"""Find out whether a task uses the *metadata* of a batch: its tensors' subclasses, and its values other than tensors.

Only plain tensors can share a pass. The trials here use synthetic values, and subclasses without any attribute.
"""

from __future__ import annotations

from functools import cache, partial
from typing import Any, NoReturn

from torch import Tensor

from ...training.batch_types import has_subclass, map_batch, remove_subclass
from .passes import Passes
from .synthetic import FILLS, UnreadText, synthesize

_TOLERANCE = 1e-4  # relative; both passes run the same kernels


def strip_metadata(single: Any) -> Any:
    """Return a batch with plain tensors, and with strings, which a trace hides, in place of other values."""

    def strip(leaf: Any) -> Any:
        return remove_subclass(leaf) if leaf is None or isinstance(leaf, Tensor | str | bool) else ""

    return map_batch(strip, single)


def ignores_metadata(passes: Passes, single: Any) -> bool:
    """Return whether an example like ``single`` keeps its gradient without metadata, and no attribute is read."""
    reads: list[str] = []
    for load in (partial(synthesize, single, fill, 0) for fill in FILLS):
        plain = passes.run(lambda: strip_metadata(load()), exact=True).sketch  # noqa: B023
        if plain is not None:
            full = passes.run(lambda: watch_subclasses(single, load(), reads), exact=True).sketch  # noqa: B023
            return not reads and full is not None and bool((full - plain).norm() <= _TOLERANCE * full.norm())
    return False


def watch_subclasses(single: Any, synthetic: Any, reads: list[str]) -> Any:
    """Give a synthetic batch the subclasses of ``single``. They add each attribute that the task reads to ``reads``."""
    derive = cache(partial(_derive_watched, reads))
    return map_batch(
        lambda real, new: new.as_subclass(derive(type(real))) if has_subclass(real) else new,  # type: ignore[arg-type]
        single,
        synthetic,
    )


def watch_values(batch: Any, reads: list[str]) -> Any:
    """Replace the values other than tensors with objects that add any use to ``reads``, and raise."""

    def refuse(reason: str) -> NoReturn:
        reads.append(reason)
        raise TypeError(reason)

    return map_batch(lambda leaf: leaf if leaf is None or isinstance(leaf, Tensor) else UnreadText(refuse), batch)


def _derive_watched(reads: list[str], kind: Any) -> Any:
    calls: list[None] = []  # a subclass reads its own attributes to pass them on to a result

    class Watched(kind):  # type: ignore[misc]
        @classmethod
        def __torch_function__(cls, *args: Any, **kwargs: Any) -> Any:
            calls.append(None)
            try:
                return super().__torch_function__(*args, **kwargs)
            finally:
                calls.pop()

        def __getattribute__(self, name: str) -> Any:
            if not calls and (name == "__dict__" or not hasattr(Tensor, name)):
                reads.append(name)
            return super().__getattribute__(name)

    return Watched
