"""Run forward passes with the work of frozen layers taken from a cache.

Each example is recorded from the same model state. Its tensors are stored under a digest of the whole example and of
the frozen layers, and so are returned only for an identical example.

In a private pass, no other record has a say in an example's rounding. A synthetic example decides whether and how a
shape is cached, and each example is recorded alone. It thus gets the same tensors whether or not they were stored.
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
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
from ..checks.synthetic import FILLS, Fill, describe_schema, describe_shapes, imitate, synthesize
from ..gradients.model_state import ModelState
from ..gradients.provenance import force_eager
from ..gradients.substitutes import substitute_values
from ..loading.sampling import MicroBatch
from ..loss.losses import Losses
from ..paths.index_bounds import check_indices
from ..vmap.group import DivergenceError, UnbatchableError, open_group, unobserved
from ..vmap.operations import MappedOperations
from ..vmap.randomness import ExampleRandomness
from ..vmap.stacks import stack
from .encoders import FrozenParts, can_cache
from .recording import Recorder, Trace
from .replay import Replay
from .store import OutputStore
from .tracing import intercept, list_distinct

log = logging.getLogger(__name__)

Forward = Callable[[Any, int], Any]  # takes a batch on the device, and its number of examples
Form = Literal["single", "stack", "rows"]

_MAX_FAILURES = 3  # in one job, outside private passes
_MAX_ATTEMPTS = 3  # to find the modules to trace inside
_TRIAL_SIZE = 4
_TOLERANCE = 0.02  # allows for half precision


class _Entry(NamedTuple):
    trace: Trace
    tensors: Sequence[Tensor]


class _Method(NamedTuple):
    """How examples are recorded: the modules to trace inside, and the kinds of traces that are known to be right."""

    opened: frozenset[str]
    kinds: set[object]


@dataclass(frozen=True, slots=True)
class CachedPass:
    """A forward pass whose examples are all in the cache.

    A pass that departs from its trace runs the frozen layers on the whole group, which rounds differently. Other
    records decide which entries are stored, so a private group that has used stored ones is then repeated.

    Attributes:
        num_repeated: The number of examples in such a group, and 0 in any other pass.
    """

    cache: EncoderCache
    keys: Sequence[bytes]
    entries: Sequence[_Entry]
    num_repeated: int = 0

    def run(self, forward: Forward, batch: Any, size: int = 1) -> Any:
        """Return ``forward(batch, size)``. The batch holds the examples, or stands for them under ``vmap``.

        Raises:
            DivergenceError: the pass has to be repeated, which records its examples again.
        """
        result, is_complete = _replay(self.cache.parts, self.entries, forward, batch, size)
        if not is_complete:
            self.cache.discard(self.keys)
            if self.num_repeated:
                raise DivergenceError([None] * self.num_repeated)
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
        self, purpose: str, forward: Forward, batch: Any, size: int, form: Form, private: Sequence[int], label: str = ""
    ) -> CachedPass | None:
        """Record the examples that are not cached. Return None if the pass has to run without the cache.

        Args:
            purpose: Tells the functions that are passed as ``forward`` apart.
            forward: Runs the model. It is also called for recording, so it must have no effects outside the model.
            batch: The batch of the pass.
            size: Its number of rows.
            form: Whether it is a batch of one, a stack for ``vmap``, or has one row per example.
            private: The rows that count in a private pass, whose other rows are copies. It is empty for other passes.
            label: Tells equal batches apart.

        Raises:
            DivergenceError: the examples of a private group differ in the calls that they skip.
            UnbatchableError: they could not be recorded, and have to run alone.
        """
        is_private = bool(private)
        if self._uses_store and self.parts.has_changed(is_restored=is_private):
            return None
        if self._failures >= _MAX_FAILURES and not is_private:
            return None
        try:
            stacked = map_batch(partial(_stack_leaf, form), batch)
            digests = hash_rows(stacked, size)
        except (UncacheableError, RuntimeError):  # the batch holds more than dense tensors and scalars
            return None
        scope, first = self.parts.digest + f"{purpose}/{label}".encode(), _select(stacked, 0)
        keys = [hashlib.sha256(scope + digest).digest() for digest in digests]
        if is_private:
            method = self._find_private_method(purpose, forward, first)
        else:
            method = self._find_method(purpose, forward, first, keys[0])
        if method is None:
            return None
        found = {key: entry for key in keys if self._uses_store and (entry := self.store.get(key))}
        num_repeated = len(private) if found and size > 1 else 0
        if missing := {key: row for row, key in enumerate(keys) if key not in found}:
            try:
                found |= self._record(method, forward, stacked, missing, is_private=is_private)
            except ConfigError as error:  # one example may have changed the weights for the others
                self._failures = _MAX_FAILURES
                if is_private and size > 1:
                    raise UnbatchableError(str(error), is_common=False) from None
                return None
        traces = [found[key].trace if key in found else None for key in keys]
        if None in traces or len(set(traces)) > 1:
            if not is_private or size == 1:
                return None
            if len(set(traces)) > 1:
                raise DivergenceError([traces[row] for row in private])
            raise UnbatchableError("the outputs of the frozen layers cannot be cached")
        entries = [found[key] for key in keys]
        if form == "rows" and size > 1:
            if any(tensor.shape[:1] != (1,) for tensor in entries[0].tensors):
                return None
            if is_private and not self._can_batch_shape(purpose, method, forward, first, entries[0].trace.kind):
                return None
            if not is_private and not self._can_batch(forward, batch, entries):
                return None
        return CachedPass(self, keys, entries, num_repeated)

    def prepare_part(self, part: MicroBatch, forward: Forward, purpose: str = "DP-SGD") -> CachedPass | None:
        """Call ``prepare`` for a private pass."""
        if part.error or not part.size:
            return None
        form: Form = "single" if part.num_slots == 1 else "stack" if part.seeds else "rows"
        rows = range(part.size) if part.slots is None else part.slots.tolist()
        return self.prepare(purpose, forward, part.batch, part.num_slots, form, rows)

    @contextmanager
    def attach(self, purpose: str, *, by_row: bool = False, example: int | None = None) -> Iterator[None]:
        """Cache the calls of the model in the block, each as a whole or by the rows of its arguments.

        Private evaluation gives the index of its ``example``.
        """
        model, versions = self.parts.model, self.parts.read_versions()

        def forward(arguments: Any, _size: int) -> Any:
            return model.forward(*arguments[0], **arguments[1])

        def call(*args: Any, **kwargs: Any) -> Any:
            arguments = args, kwargs
            size = _count_rows(arguments) if by_row else 1
            form: Form = "rows" if size > 1 else "single"
            private, cached = () if example is None else (0,), None
            if self.parts.read_versions() == versions:  # nothing is restored between the calls of a block
                cached = self.prepare(
                    f"{purpose}/{model.training}", forward, arguments, size, form, private, str(example)
                )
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

    def _find_method(self, purpose: str, forward: Forward, single: Any, key: bytes) -> _Method | None:
        """Return the method for passes that are not private. The first example that can be recorded decides."""
        method: _Method | None = self.store.verdicts.get((self.parts.digest, purpose))
        if method is None:
            found = self._try_recording(forward, [single])
            if found is None:
                self._failures += 1
                return None
            method, entry = found
            self.store.verdicts[self.parts.digest, purpose] = method
            self.store.add(key, entry, entry.tensors)
        return method

    def _find_private_method(self, purpose: str, forward: Forward, single: Any) -> _Method | None:
        key = self._scope, purpose, _describe_template(single)
        if key not in self.store.verdicts:
            with self._substitute_weights():
                found = self._try_recording(forward, (_imitate(single, fill, 0) for fill in FILLS))
            self.store.verdicts[key] = found and found[0]
        method: _Method | None = self.store.verdicts[key]
        return method

    def _try_recording(self, forward: Forward, singles: Iterable[Any]) -> tuple[_Method, _Entry] | None:
        """Record the first example that allows it. Each attempt opens the modules that were not skipped as a whole."""
        state = ModelState(self.parts.model, writes_frozen=False)
        for single in singles:
            opened: set[str] = set()
            for attempts_left in reversed(range(_MAX_ATTEMPTS)):
                before, entry = frozenset(opened), None
                with suppress(Exception):  # the task may reject synthetic values
                    entry = self._record_alone(opened, set(), forward, single, state)
                if opened == before or not attempts_left:  # otherwise the next attempt may skip more
                    break
            try:
                state.verify()
            except ConfigError:
                return None
            if entry is not None:
                names = ", ".join(dict.fromkeys(step.name for step in entry.trace.steps.values()))
                if not self.store.verdicts.get(logged := (self.parts.digest, "logged", names)):
                    self.store.verdicts[logged] = True
                    log_event(log, "dp_sgd_encoders_cached", logging.INFO, None, modules=names)
                return _Method(before, {entry.trace.kind}), entry
        return None

    def _record(
        self, method: _Method, forward: Forward, stacked: Any, missing: dict[bytes, int], *, is_private: bool
    ) -> dict[bytes, _Entry]:
        """Record and store rows of a stack. One that raises is left to the caller's own pass.

        Raises:
            ConfigError: the model has written to weights that cannot be restored.
        """
        state = ModelState(self.parts.model, writes_frozen=False)
        entries: dict[bytes, _Entry] = {}
        groups = [[key] for key in missing] if is_private else [list(missing)]
        while groups:
            keys = groups.pop()
            if len(keys) == 1:
                with suppress(Exception):
                    single = _select(stacked, missing[keys[0]])
                    entry = entries[keys[0]] = self._record_alone(
                        set(method.opened), method.kinds, forward, single, state
                    )
                    if not is_private:
                        method.kinds.add(entry.trace.kind)
                continue
            try:
                with self._trial(state):
                    group = _select(stacked, [missing[key] for key in keys])
                    entries.update(zip(keys, self._record_group(method, forward, group, len(keys)), strict=True))
            except DivergenceError as error:  # Transformers, for example, treats texts without padding apart
                groups += [[keys[row] for row in rows] for rows in error.parts]
            except Exception:  # noqa: BLE001  (each example can still run alone)
                groups += [[key] for key in keys]
        state.verify()
        for key, entry in entries.items() if self._uses_store else ():
            self.store.add(key, entry, entry.tensors)
        return entries

    def _record_alone(
        self, opened: set[str], kinds: set[object], forward: Forward, single: Any, state: ModelState
    ) -> _Entry:
        """Record one example. Its replay is tried unless its trace is of one of the given kinds."""
        recorder = Recorder(self.parts, opened)
        with self._trial(state), check_indices(self.device):  # a check around the caller would raise too late
            expected, trace, tensors = recorder.record(lambda one: forward(one, 1), self._copy(single))
        expected = [tensor.detach() for tensor in list_distinct(expected)]
        recorder.require_no_log()
        entry = _Entry(self.store.share(trace.describe(), trace), [tensor.cpu() for tensor in tensors])
        if trace.kind not in kinds:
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
        if traces[0].kind not in method.kinds:
            self._uses_vmap = False  # under autocast, for example, it gives other dtypes
            raise UncacheableError
        trace = self.store.share(traces[0].describe(), traces[0])
        return [_Entry(trace, [values_B[row].clone() for values_B in stacks]) for row in range(size)]

    def _can_batch(self, forward: Forward, batch: Any, entries: Sequence[_Entry]) -> bool:
        """Return whether the kept tensors can be concatenated. A few examples are tried once for each kind of trace."""
        key = self.parts.digest, "batched", entries[0].trace.kind
        if key not in self.store.verdicts:
            self.store.verdicts[key] = self._try_batch(
                forward, _select(batch, slice(_TRIAL_SIZE)), entries[:_TRIAL_SIZE]
            )
        return bool(self.store.verdicts[key])

    def _can_batch_shape(self, purpose: str, method: _Method, forward: Forward, single: Any, kind: object) -> bool:
        """Like ``_can_batch``, on synthetic examples that have the shapes of ``single`` and this kind of trace."""
        key = self._scope, purpose, _describe_template(single), kind
        if key not in self.store.verdicts:
            self.store.verdicts[key] = False
            with self._substitute_weights():
                for fill in FILLS:
                    with suppress(Exception):  # the task may reject synthetic values
                        batch, entries = self._record_synthetic(method, forward, single, fill)
                        if entries[0].trace.kind == kind:
                            self.store.verdicts[key] = self._try_batch(forward, batch, entries)
                            break
        return bool(self.store.verdicts[key])

    def _record_synthetic(self, method: _Method, forward: Forward, single: Any, fill: Fill) -> tuple[Any, list[_Entry]]:
        """Return a batch of two synthetic examples and their entries. If their traces differ, the first is repeated."""
        state = ModelState(self.parts.model, writes_frozen=False)
        singles = [_imitate(single, fill, seed) for seed in range(2)]
        entries = [self._record_alone(set(method.opened), method.kinds, forward, one, state) for one in singles]
        if entries[0].trace is not entries[1].trace:
            singles[1], entries[1] = singles[0], entries[0]
        return map_batch(lambda leaf: leaf[:, 0] if isinstance(leaf, Tensor) else leaf, stack(singles)), entries

    def _try_batch(self, forward: Forward, batch: Any, entries: Sequence[_Entry]) -> bool:
        state = ModelState(self.parts.model, writes_frozen=False)
        with suppress(Exception):
            with self._trial(state):
                expected = forward(self._copy(batch), len(entries))
            with self._trial(state):
                return self._reproduces(expected, forward, batch, entries)
        return False

    def _reproduces(self, expected: Any, forward: Forward, batch: Any, entries: Sequence[_Entry]) -> bool:
        result, is_complete = _replay(self.parts, entries, forward, self._copy(batch), len(entries))
        pairs = zip(list_distinct(expected), list_distinct(result), strict=True)
        return is_complete and all(_is_close(one.detach(), other.detach()) for one, other in pairs)

    @contextmanager
    def _substitute_weights(self) -> Iterator[None]:
        """Give the model random weights. An enclosing autocast must not reuse its casts across that change."""
        with ExitStack() as exits:
            torch.clear_autocast_cache()
            exits.callback(torch.clear_autocast_cache)
            with torch.inference_mode(False):  # a parameter cannot hold an inference tensor
                exits.enter_context(substitute_values(self.parts.model.named_parameters()))
            yield

    @contextmanager
    def _trial(self, state: ModelState) -> Iterator[None]:
        with ExitStack() as exits:
            exits.callback(state.restore)
            exits.enter_context(isolated_randomness(0, self.device))
            exits.enter_context(force_eager())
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


def _describe_template(single: Any) -> Hashable:
    """Return a value that is equal for batches of one for which ``_imitate`` gives the same results."""
    return describe_schema(single), describe_shapes(single)


def _imitate(single: Any, fill: Fill, seed: int) -> Any:
    """Return a synthetic batch of one. It keeps only the Python numbers that ``describe_shapes`` covers."""
    return (synthesize if describe_shapes(single) is None else imitate)(single, fill, seed)


def _count_rows(batch: Any) -> int:
    """Return the number of rows that all tensors of a batch have, or else 1."""
    lengths = {len(tensor) if tensor.dim() else 1 for tensor in list_distinct(batch)}
    return max(1, *lengths) if len(lengths) == 1 else 1


def _select(batch: Any, rows: int | slice | list[int]) -> Any:
    return map_batch(lambda leaf: leaf[rows] if isinstance(leaf, Tensor) else leaf, batch)


def _is_close(expected: Tensor, found: Tensor) -> bool:
    distance = (expected.double() - found.double()).norm()
    return expected.shape == found.shape and bool(distance <= _TOLERANCE * expected.double().norm())
