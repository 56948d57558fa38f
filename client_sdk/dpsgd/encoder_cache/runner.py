"""Run forward passes with the work of frozen layers taken from a cache.

Each example is recorded from the same model state. Its tensors are stored under a digest of the whole example and of
the frozen layers, and so are returned only for an identical example.

A synthetic example decides whether and how a shape is cached. A private pass records each example alone, so no other
record has a say in its rounding.
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor, nn

from ....core.logs import log_event
from ....errors import ConfigError
from ...training.batch_types import map_batch, to_device
from ...training.rng import isolated_randomness
from ..checks.digests import UncacheableError, hash_batch, hash_rows
from ..checks.index_bounds import check_indices
from ..checks.synthetic import FILLS, describe_schema, imitate
from ..gradients.model_state import ModelState
from ..gradients.provenance import force_eager
from ..gradients.substitutes import substitute_values
from ..loading.sampling import MicroBatch
from ..loss.losses import Losses
from ..vmap.group import DivergenceError, UnbatchableError, open_group, unobserved
from ..vmap.operations import MappedOperations
from ..vmap.randomness import ExampleRandomness
from .encoders import FrozenParts, can_cache
from .recording import Recorder, Trace
from .replay import Replay
from .store import OutputStore
from .tracing import intercept, list_distinct

log = logging.getLogger(__name__)

Forward = Callable[[Any, int], Any]  # takes a batch on the device, and its number of examples
Form = Literal["single", "stack", "rows"]

_MAX_FAILURES = 3  # in one job
_TRIAL_SIZE = 4
_TOLERANCE = 0.02  # allows for half precision


class _Entry(NamedTuple):
    trace: Trace
    tensors: Sequence[Tensor]


class _MixedEntriesError(Exception):
    """The rows of a private group have different traces, or none. The argument lists them."""


class _Method(NamedTuple):
    """How a shape is recorded: the modules to trace inside, and the kind of trace that is known to be right."""

    opened: frozenset[str]
    kind: object


@dataclass(frozen=True, slots=True)
class CachedPass:
    """A forward pass whose examples are all in the cache."""

    cache: EncoderCache
    keys: Sequence[bytes]
    entries: Sequence[_Entry]

    def run(self, forward: Forward, batch: Any, size: int = 1) -> Any:
        """Return ``forward(batch, size)``. The batch holds the examples, or stands for them under ``vmap``."""
        result, is_complete = _replay(self.cache.parts, self.entries, forward, batch, size)
        if not is_complete:
            self.cache.discard(self.keys)
        return result


@dataclass(frozen=True, slots=True)
class CachedRunner:
    """Runs the pass of one micro-batch, in place of a ``Runner``."""

    cached: CachedPass
    run: Callable[[Losses, Any, int], Tensor]

    def forward(self, losses: Losses, batch: Any, size: int) -> Tensor:
        """Return the losses of a batch of ``size`` examples."""
        losses_B: Tensor = self.cached.run(partial(self.run, losses), batch, size)
        return losses_B


def open_cache(model: nn.Module, store: OutputStore, device: torch.device, base: bytes = b"") -> EncoderCache | None:
    """Return a job's cache, or None if the model has too few frozen weights. See ``FrozenParts`` for ``base``."""
    if store.max_bytes and can_cache(model):
        with suppress(UncacheableError):
            parts = FrozenParts(model, base)
            store.begin_job()
            return EncoderCache(parts, store, device)
    return None


@dataclass(slots=True)
class EncoderCache:
    """The cache of one model during one job."""

    parts: FrozenParts
    store: OutputStore
    device: torch.device
    _failures: int = 0
    _uses_vmap: bool = True
    _uses_store: bool = True
    _scope: bytes = field(init=False)

    def __post_init__(self) -> None:
        self._scope = self.parts.digest + hash_batch([buffer.cpu() for buffer in self.parts.model.buffers()])

    def prepare(
        self, purpose: str, forward: Forward, batch: Any, size: int, form: Form, *, is_private: bool, label: str = ""
    ) -> CachedPass | None:
        """Record the examples that are not cached. Return None if the pass has to run without the cache.

        Args:
            purpose: Tells the functions that are passed as ``forward`` apart.
            forward: Runs the model. It is also called for recording, so it must have no effects outside the model.
            batch: The batch of the pass.
            size: Its number of examples.
            form: Whether it is a batch of one, a stack for ``vmap``, or has one row per example.
            is_private: Whether no example may affect another's rounding. All rows must then hold one of the examples.
            label: Tells equal batches apart.

        Raises:
            _MixedEntriesError: an example of a private group has no entry like the others'.
        """
        if self.parts.has_changed() or (self._failures >= _MAX_FAILURES and not is_private):
            return None
        try:
            stacked = map_batch(partial(_stack_leaf, form), batch)
            digests = hash_rows(stacked, size)
        except (UncacheableError, RuntimeError):  # the batch holds more than dense tensors and scalars
            return None
        method = self._find_method(purpose, forward, _select(stacked, 0))
        if method is None:
            return None
        scope = self.parts.digest + f"{purpose}/{label}".encode()
        keys = [hashlib.sha256(scope + digest).digest() for digest in digests]
        found = {key: entry for key in keys if self._uses_store and (entry := self.store.get(key))}
        missing = {key: row for row, key in enumerate(keys) if key not in found}
        if missing:
            found |= self._record(method, forward, stacked, missing, in_groups=not is_private)
        entries = [found[key] for key in keys if key in found]
        if len(entries) < size or len({entry.trace for entry in entries}) > 1:
            if is_private and size > 1:
                raise _MixedEntriesError([found[key].trace if key in found else None for key in keys])
            return None
        if form == "rows" and size > 1:
            if is_private and entries[0].trace.kind != method.kind:  # the verdict would come from a record
                raise _MixedEntriesError([None] * size)
            if not self._can_batch(forward, batch, entries, is_private and describe_schema(_select(stacked, 0))):
                return None
        return CachedPass(self, keys, entries)

    def prepare_part(self, part: MicroBatch, forward: Forward, purpose: str = "DP-SGD") -> CachedPass | None:
        """Call ``prepare`` for a private pass.

        Raises:
            DivergenceError: its examples differ in the calls that they skip.
            UnbatchableError: they could not be recorded, and have to run alone.
        """
        if part.error or not part.size:
            return None
        form: Form = "single" if part.num_slots == 1 else "stack" if part.seeds else "rows"
        try:
            return self.prepare(purpose, forward, part.batch, part.num_slots, form, is_private=True)
        except _MixedEntriesError as error:
            traces = [error.args[0][slot] for slot in (range(part.size) if part.slots is None else part.slots)]
            if len(set(traces)) > 1:
                raise DivergenceError(traces) from None
            raise UnbatchableError("the outputs of the frozen layers cannot be cached") from None

    @contextmanager
    def attach(self, purpose: str, *, by_row: bool = False, example: int | None = None) -> Iterator[None]:
        """Cache the calls of the model in the block, each as a whole or by the rows of its arguments.

        Private evaluation gives the index of its ``example``.
        """
        model = self.parts.model

        def forward(arguments: Any, _size: int) -> Any:
            return model.forward(*arguments[0], **arguments[1])

        def call(*args: Any, **kwargs: Any) -> Any:
            arguments = args, kwargs
            size = _count_rows(arguments) if by_row else 1
            form: Form = "rows" if size > 1 else "single"
            name, is_private = f"{purpose}/{model.training}", example is not None
            cached = self.prepare(name, forward, arguments, size, form, is_private=is_private, label=str(example))
            if cached is None:
                return forward(arguments, size)
            return cached.run(forward, arguments, size)

        with intercept({} if "forward" in vars(model) else {model: call}):
            yield

    @contextmanager
    def without_store(self) -> Iterator[None]:
        """Neither read nor store entries within the block, which has other weights."""
        self._uses_store = False
        try:
            yield
        finally:
            self._uses_store = True

    def discard(self, keys: Sequence[bytes]) -> None:
        """Forget examples whose pass has departed from its trace."""
        self._failures += 1
        for key in keys:
            self.store.pop(key)

    def _find_method(self, purpose: str, forward: Forward, single: Any) -> _Method | None:
        key = self._scope, purpose, describe_schema(single)
        if key not in self.store.verdicts:
            trained = [(name, one) for name, one in self.parts.model.named_parameters() if one.requires_grad]
            with substitute_values(trained):
                self.store.verdicts[key] = self._try_recording(forward, single)
        method: _Method | None = self.store.verdicts[key]
        return method

    def _try_recording(self, forward: Forward, template: Any) -> _Method | None:
        """Record a synthetic example. Each attempt opens the modules that it could not skip in one piece."""
        state = ModelState(self.parts.model, writes_frozen=False)
        for fill in FILLS:
            opened: set[str] = set()
            for _ in range(_MAX_FAILURES):
                before = frozenset(opened)
                try:
                    entry = self._record_alone(opened, None, forward, imitate(template, fill, 0), state)
                    state.verify()
                except (UncacheableError, ConfigError):
                    if opened == before:
                        return None
                    continue
                except Exception:  # noqa: BLE001  (the task may reject these values)
                    break
                names = ", ".join(dict.fromkeys(step.name for step in entry.trace.steps.values()))
                if opened != before:  # the next attempt may skip more
                    continue
                if not self.store.verdicts.get(logged := (self.parts.digest, names)):
                    self.store.verdicts[logged] = True
                    log_event(log, "dp_sgd_encoders_cached", logging.INFO, None, modules=names)
                return _Method(before, entry.trace.kind)
        return None

    def _record(
        self, method: _Method, forward: Forward, stacked: Any, missing: dict[bytes, int], *, in_groups: bool
    ) -> dict[bytes, _Entry]:
        """Record and store rows of a stack. One that raises is left to the caller's own pass."""
        state = ModelState(self.parts.model, writes_frozen=False)
        entries: dict[bytes, _Entry] = {}
        groups = [list(missing)] if in_groups else [[key] for key in missing]
        while groups:
            keys = groups.pop()
            if len(keys) == 1:
                with suppress(Exception):
                    single = _select(stacked, missing[keys[0]])
                    entries[keys[0]] = self._record_alone(set(method.opened), method.kind, forward, single, state)
                continue
            try:
                with self._trial(state):
                    group = _select(stacked, [missing[key] for key in keys])
                    entries.update(zip(keys, self._record_group(method, forward, group, len(keys)), strict=True))
            except DivergenceError as error:  # Transformers, for example, treats texts without padding apart
                groups += [[keys[row] for row in rows] for rows in error.parts]
            except Exception:  # noqa: BLE001  (each example can still run alone)
                groups += [[key] for key in keys]
        try:
            state.verify()
        except ConfigError:  # one example may have changed the weights for the others
            self._failures = _MAX_FAILURES
            return {}
        for key, entry in entries.items() if self._uses_store else ():
            self.store.add(key, entry, entry.tensors)
        return entries

    def _record_alone(self, opened: set[str], kind: object, forward: Forward, single: Any, state: ModelState) -> _Entry:
        """Record one example. Its replay is tried unless its trace is of the given kind."""
        recorder = Recorder(self.parts, opened)
        with self._trial(state), check_indices(self.device):  # a check around the caller would raise too late
            expected, trace, tensors = recorder.record(lambda one: forward(one, 1), self._copy(single))
        expected = [tensor.detach() for tensor in list_distinct(expected)]
        recorder.require_no_log()
        entry = _Entry(self.store.share(trace.describe(), trace), [tensor.cpu() for tensor in tensors])
        if trace.kind != kind:
            # Compiled extensions and TorchScript read tensors without a trace, and would get placeholders.
            with self._trial(state):
                if not self._reproduces(expected, forward, single, [entry]):
                    raise UncacheableError
        return entry

    def _record_group(self, method: _Method, forward: Forward, stacked: Any, size: int) -> list[_Entry]:
        if not self._uses_vmap:
            raise UncacheableError
        recorder = Recorder(self.parts, set(method.opened))
        traces: list[Trace] = []

        def record(single: Any) -> list[Tensor]:
            with MappedOperations(group), ExampleRandomness([0] * group.size):
                _, trace, tensors = recorder.record(lambda one: forward(one, 1), single)
            traces.append(trace)
            return tensors

        try:
            with open_group(size) as group, check_indices(self.device):
                stacks = [values_B.cpu() for values_B in group.map(record, to_device(stacked, self.device))]
        except UnbatchableError:
            self._uses_vmap = False
            raise
        if traces[0].kind != method.kind:
            self._uses_vmap = False  # under autocast, for example, it gives other dtypes
            raise UncacheableError
        trace = self.store.share(traces[0].describe(), traces[0])
        return [_Entry(trace, [values_B[row].clone() for values_B in stacks]) for row in range(size)]

    def _can_batch(self, forward: Forward, batch: Any, entries: Sequence[_Entry], shape: object) -> bool:
        """Return whether the kept tensors can be concatenated. The first batch of a kind of trace and a shape decides.

        In private passes, that batch is the planner's synthetic one.
        """
        if any(tensor.shape[:1] != (1,) for tensor in entries[0].tensors):
            return False
        key = self.parts.digest, entries[0].trace.kind, shape
        if key not in self.store.verdicts:
            self.store.verdicts[key] = False
            state = ModelState(self.parts.model, writes_frozen=False)
            with suppress(Exception):
                batch = _select(batch, slice(_TRIAL_SIZE))
                with self._trial(state):
                    expected = forward(self._copy(batch), len(entries[:_TRIAL_SIZE]))
                with self._trial(state):
                    self.store.verdicts[key] = self._reproduces(expected, forward, batch, entries[:_TRIAL_SIZE])
        return bool(self.store.verdicts[key])

    def _reproduces(self, expected: Any, forward: Forward, batch: Any, entries: Sequence[_Entry]) -> bool:
        result, is_complete = _replay(self.parts, entries, forward, self._copy(batch), len(entries))
        pairs = zip(list_distinct(expected), list_distinct(result), strict=True)
        return is_complete and all(_is_close(one.detach(), other.detach()) for one, other in pairs)

    @contextmanager
    def _trial(self, state: ModelState) -> Iterator[None]:
        with ExitStack() as stack:
            stack.callback(state.restore)
            stack.enter_context(isolated_randomness(0, self.device))
            stack.enter_context(force_eager())
            yield

    def _copy(self, batch: Any) -> Any:
        return map_batch(lambda leaf: leaf.to(self.device, copy=True) if isinstance(leaf, Tensor) else leaf, batch)


def _replay(parts: FrozenParts, entries: Sequence[_Entry], forward: Forward, batch: Any, size: int) -> tuple[Any, bool]:
    """Return the result of a pass, and whether it has followed the whole trace."""
    trace = entries[0].trace
    with unobserved():
        stacks = [torch.stack(rows) for rows in zip(*(entry.tensors for entry in entries), strict=True)]
    replay = Replay(parts, trace, dict(zip(trace.kept, stacks, strict=True)), size)
    result = replay.trace(lambda one: forward(one, size), batch)
    return result, replay.is_complete


def _stack_leaf(form: Form, leaf: Any) -> Any:
    """Give a tensor a first dimension over the batches of one, on the host."""
    if isinstance(leaf, str) and form == "stack":  # it belongs to the first example, and the task cannot read it
        return ""
    if not isinstance(leaf, Tensor):
        return leaf
    if form == "stack":
        return leaf.cpu()
    return leaf.cpu().unsqueeze(1 if form == "rows" else 0)


def _count_rows(batch: Any) -> int:
    """Return the number of rows that all tensors of a batch have, or else 1."""
    lengths = {len(tensor) if tensor.dim() else 1 for tensor in list_distinct(batch)}
    return max(1, *lengths) if len(lengths) == 1 else 1


def _select(batch: Any, rows: int | slice | list[int]) -> Any:
    return map_batch(lambda leaf: leaf[rows] if isinstance(leaf, Tensor) else leaf, batch)


def _is_close(expected: Tensor, found: Tensor) -> bool:
    distance = (expected.double() - found.double()).norm()
    return expected.shape == found.shape and bool(distance <= _TOLERANCE * expected.double().norm())
