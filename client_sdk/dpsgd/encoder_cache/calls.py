"""Cache the frozen layers in calls of a model that no graph runs, as those of a task's own metric functions."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import wraps
from types import MethodType
from typing import Any

import torch
from torch import Tensor, nn

from ...training.batch_types import batch_leaves, map_batch
from ...training.rng import random_state, read_python_generators, set_random_state
from ..checks.digests import UncacheableError, hash_rows
from ..gradients.provenance import list_tensors, read_version
from ..paths.index_bounds import check_indices
from ..tracing.recording import Untraceable
from .encoders import FrozenParts, find_storage
from .skipping import SCALARS, Course, SkippingRecorder
from .store import OutputStore

_MAX_FAILURES = 3
_TOLERANCE = 0.02  # allows for half precision


class StaleCourse(BaseException):
    """A private pass has left its course. It must start again, as if nothing had been stored."""


class CachedCalls:
    """Caches each call as a whole, or ``by_row`` for batches that are shuffled.

    Args:
        parts, store: See ``FrozenOutputs``.
        example: Identifies that of a private pass, which then has the same bits whatever is stored.
        by_row: Whether the first dimension of all arguments may be a batch.
        follows: Whether stored calls are used.
    """

    def __init__(
        self, parts: FrozenParts, store: OutputStore, example: Hashable = None, *, by_row: bool, follows: bool = True
    ) -> None:
        self._parts, self._store, self._example, self._by_row, self._follows = parts, store, example, by_row, follows
        self._versions, self._num_failures = self._read_versions(), 0

    @contextmanager
    def attach(self) -> Iterator[None]:
        """Intercept the model's ``forward`` in the block."""
        model, is_running = self._parts.model, False
        original = type(model).forward
        if "forward" in vars(model) or not self._parts.has_encoder:
            yield
            return

        @wraps(original)  # libraries read the signature
        def forward(module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
            nonlocal is_running
            if module is not model or is_running:  # a deep copy, or a recursive call
                return original(module, *args, **kwargs)
            is_running = True
            try:
                return self._call(MethodType(original, model), (args, kwargs))
            finally:
                is_running = False

        vars(forward)["is_cached"] = True
        vars(model)["forward"] = MethodType(forward, model)
        try:
            yield
        finally:
            vars(model).pop("forward", None)

    def _call(self, forward: Callable[..., Any], arguments: Any) -> Any:
        """Follow a stored course, or else record one. The last pass is always on all rows, for the sake of hooks."""
        tensors = list_tensors(batch_leaves(arguments))
        lengths = {len(one) if one.dim() else 1 for one in tensors}
        size, digests = max(1, *lengths) if self._by_row and len(lengths) == 1 else 1, []
        if tensors and self._num_failures < _MAX_FAILURES and self._read_versions() == self._versions:
            with suppress(UncacheableError, RuntimeError):  # the arguments hold more than dense tensors and scalars
                digests = hash_rows(map_batch(lambda one: one.cpu() if torch.is_tensor(one) else one, arguments), size)
        if not digests:
            return forward(*arguments[0], **arguments[1])
        layers = self._parts.model.modules()
        modes = [(one.training, len(one._forward_hooks), len(one._forward_pre_hooks)) for one in layers]
        key = self._name([one.shape for one in tensors] if self._by_row else digests, modes, torch.is_grad_enabled())
        state = random_state()
        for attempt in (self._follow, self._record, self._follow)[: 2 + self._by_row]:
            with suppress(Untraceable):
                return attempt(forward, arguments, key, digests)
            set_random_state(state)
        self._num_failures += 1
        return forward(*arguments[0], **arguments[1])

    def _follow(self, forward: Callable[..., Any], arguments: Any, key: bytes, digests: Sequence[bytes]) -> Any:
        """Skip the frozen layers. If only some rows are stored, the others are encoded first."""
        course: Course | None = self._store.get(key) if self._follows else None
        rows = [self._store.get(self._name(course.digest, digest)) for digest in digests] if course else []
        if course is None or not any(rows):
            raise Untraceable
        if missing := [place for place, row in enumerate(rows) if row is None]:
            recorder = self._encode(forward, arguments, missing, len(next(filter(None, rows))))
            if recorder.digest != course.digest:
                raise Untraceable
            added = iter(self._add_rows(recorder, [digests[place] for place in missing]))
            rows = [row or next(added) for row in rows]
        recorder = SkippingRecorder(self._parts, len(rows), course, list(map(torch.cat, zip(*rows, strict=True))))
        with suppress(Untraceable):
            result = recorder.call(forward, arguments)
            if recorder.digest == course.digest and not recorder.trace.obstacle:
                return result
        raise Untraceable if self._example is None else StaleCourse

    def _record(self, forward: Callable[..., Any], arguments: Any, key: bytes, digests: Sequence[bytes]) -> Any:
        """Run all layers, and store what they have computed. A new course of several rows is then tried."""
        model, size, verdicts = self._parts.model, len(digests), self._store.verdicts
        recorder, state = SkippingRecorder(self._parts, size), _describe_python_state(model)
        with check_indices(list_tensors(batch_leaves(arguments))[0].device):  # the caller's would raise too late
            result = recorder.call(forward, arguments)
        is_kept = not recorder.trace.obstacle and state == _describe_python_state(model)
        is_kept &= recorder.num_weights >= self._parts.min_weights
        is_kept &= bool(recorder.tensors) and not any(one.numel() % size for one in recorder.tensors)
        trial = self._name(recorder.digest)
        if is_new := is_kept and size > 1 and trial not in verdicts:
            verdicts[trial] = all(self._is_same_alone(forward, arguments, recorder, row, size) for row in (0, size - 1))
        if is_kept and (size == 1 or verdicts[trial]):
            course = Course(recorder.trace, recorder.digest)
            self._store.add(key, self._store.share(self._name(course.digest, course.trace.nodes), course), [])
            self._add_rows(recorder, digests)
        else:
            self._num_failures += 1
        if is_new:
            raise Untraceable
        return result

    def _is_same_alone(
        self, forward: Callable[..., Any], arguments: Any, recorder: SkippingRecorder, row: int, size: int
    ) -> bool:
        alone = self._encode(forward, arguments, [row], len(recorder.tensors)).tensors
        found = [one.view(size, -1)[row] for one in recorder.tensors]
        return len(alone) == len(found) and all(map(_is_close, alone, found))

    def _encode(self, forward: Callable[..., Any], arguments: Any, rows: list[int], count: int) -> SkippingRecorder:
        """Record some rows until they have ``count`` tensors. The layers after those do not run."""
        recorder = SkippingRecorder(self._parts, len(rows))
        selected, state = map_batch(lambda one: one[rows] if torch.is_tensor(one) else one, arguments), random_state()
        with suppress(Untraceable, Exception):  # the model may reject so few rows
            recorder.call(forward, selected, count)
        set_random_state(state)
        return recorder

    def _add_rows(self, recorder: SkippingRecorder, digests: Sequence[bytes]) -> list[list[Tensor]]:
        rows = [[one.view(len(digests), -1)[at].clone() for one in recorder.tensors] for at in range(len(digests))]
        for digest, row in zip(digests, rows, strict=True):
            self._store.add(self._name(recorder.digest, digest), row, row)
        return rows

    def _name(self, *values: object) -> bytes:
        return hashlib.sha256(repr((self._parts.digest, self._example, values)).encode()).digest()

    def _read_versions(self) -> list[object]:
        with torch._C.DisableTorchFunction(), torch._C._DisableTorchDispatch():
            return [(read_version(one), one.requires_grad, find_storage(one)) for one in self._parts.tensors]


def _describe_python_state(model: nn.Module) -> object:
    """A call that changes this can be neither skipped in part nor repeated."""
    values = (value for layer in model.modules() for value in vars(layer).values())
    kept = [one if type(one) in SCALARS else (id(one), isinstance(one, (list, dict)) and len(one)) for one in values]
    return kept, read_python_generators()


def _is_close(expected: Tensor, found: Tensor) -> bool:
    expected, found = expected.flatten().double(), found.double()
    return expected.shape == found.shape and bool((expected - found).norm() <= _TOLERANCE * expected.norm())
