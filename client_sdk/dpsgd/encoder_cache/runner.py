"""Run DP-SGD's forward passes with the outputs of frozen encoders taken from a cache.

An output is stored under a digest of the whole example, the encoder's arguments and the encoder itself. It is therefore
returned only for an identical example, and no example can change the gradient of a different one through the cache.
Outputs are taken from a batch only if the task has declared its examples independent.
"""

from __future__ import annotations

import hashlib
import logging
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from ....core.logs import log_event
from ...training.batch_types import batch_leaves, batch_structure, map_batch
from ...training.rng import isolated_randomness
from ...training.trainer import Batches, module_mode
from ..checks.digests import UncacheableError, hash_module, hash_rows
from ..checks.probe import Runner
from ..checks.validation import BATCHED, ClippingPath
from ..losses import Losses
from ..model_state import ModelState, frozen_statistics
from ..provenance import list_tensors
from ..sampling import concatenate
from ..vmap.group import ExampleGroup, get_group
from .calls import Inputs, call_checked, intercept, unobserved
from .selection import Signatures, list_candidates, select_encoders
from .store import OutputStore

log = logging.getLogger(__name__)

_TRIAL_EXAMPLES = 3  # tried in turn, since the task may raise on some


def cache_encoders(
    runner: Runner, data: Batches, losses: Losses, path: ClippingPath, store: OutputStore, settings: object = None
) -> Runner | None:
    """Return a runner that caches the outputs of the model's frozen encoders, or None if none qualifies.

    Args:
        runner: Runs the model.
        data: The training examples.
        losses: The task's losses.
        path: The result of ``choose_path``.
        store: The task's outputs from earlier jobs.
        settings: Whatever else the task's code can read that differs between jobs.
    """
    model, batched = runner.model, path.name == BATCHED
    if runner.is_sharded:  # a rank that skipped an encoder would leave the others waiting in its collectives
        return None
    # From a GPU, copying and hashing the inputs would take about as long as the encoder does.
    if (
        not store.max_bytes
        or data.device.type != "cpu"
        or path.writes_frozen
        or any(map(_is_compiled, model.modules()))
    ):
        return None
    if not (candidates := list_candidates(model)):
        return None
    selected: dict[nn.Module, Signatures] = {}
    with module_mode(model, training=True), frozen_statistics(model):
        state = ModelState(model, losses.loss, losses.example_losses, writes_frozen=False)

        def run(example: Any, size: int, seed: int) -> None:
            batch = concatenate([_copy(example) for _ in range(size)])
            try:
                with isolated_randomness(seed, data.device):
                    runner.forward(losses, batch, size)
            finally:
                state.restore()

        for place in range(_TRIAL_EXAMPLES):
            try:
                with isolated_randomness(0, data.device):
                    example = replace(data, batched_reads="never").batch(
                        [place * len(data.examples) // _TRIAL_EXAMPLES]
                    )
                selected = select_encoders(candidates, partial(run, example), batched=batched)
            except Exception:  # noqa: BLE001, S112  (training handles the task's errors)
                continue
            break
        state.verify()
    names = {module: name for name, module in model.named_modules() if module in selected}
    log_event(log, "dp_sgd_encoders_cached", logging.INFO, None, modules=", ".join(names.values()) or "none")
    if not selected:
        return None
    store.begin_job()
    encoders = [
        _Encoder(module, selected[module], store, repr((name, batched, settings))) for module, name in names.items()
    ]
    return _CachingRunner(runner, encoders)


def _is_compiled(module: nn.Module) -> bool:
    is_wrapper = isinstance(module, torch.jit.ScriptModule) or "_orig_mod" in module._modules
    return is_wrapper or module._compiled_call_impl is not None


class _CachingRunner(Runner):
    def __init__(self, runner: Runner, encoders: Sequence[_Encoder]) -> None:
        super().__init__(runner.model)
        self._runner, self._encoders = runner, encoders

    def forward(self, losses: Losses, batch: Any, size: int) -> Tensor:
        group = get_group()
        try:
            with unobserved():
                examples = hash_rows(batch, size) if group is None else _hash_group(group, batch)
        except UncacheableError:
            return self._runner.forward(losses, batch, size)
        calls: Counter[nn.Module] = Counter()

        def call(encoder: _Encoder, inputs: Inputs) -> Any:
            calls[encoder.module] += 1
            context = repr((calls[encoder.module], torch.is_autocast_enabled("cpu"), torch.get_autocast_dtype("cpu")))
            keys = [example + context.encode() for example in examples]
            with suppress(Exception):  # an error of the encoder's own is raised again below
                return encoder.call(inputs, keys) if group is None else encoder.call_each(group, inputs, keys)
            return encoder.module.forward(*inputs[0], **inputs[1])

        with intercept({encoder.module: partial(call, encoder) for encoder in self._encoders}):
            return self._runner.forward(losses, batch, size)


@dataclass(slots=True)
class _Encoder:
    """A frozen module with cached outputs.

    Its snapshot and digest are taken at the first call, since the model's forward pass may set its mode.
    """

    module: nn.Module
    signatures: Signatures
    store: OutputStore
    scope: str
    _state: ModelState | None = None
    _digest: bytes = b""

    def call(self, inputs: Inputs, examples: Sequence[bytes], on_impure: Callable[[], None] = lambda: None) -> Any:
        """Return a new copy of the output for a batch. The module runs only on the examples that are not cached.

        Raises:
            UncacheableError: the caller must run the module itself.
        """
        size = len(examples)
        with unobserved():
            if self._state is None:
                self._state = ModelState(self.module, parameters=False)
                self._digest = hash_module(self.module) + self.scope.encode()
            batched = self.signatures.get(batch_structure(inputs), []) if size > 1 else []
            if not self._digest or (size > 1 and not batched) or not self._state.is_intact():
                raise UncacheableError
            arguments = hash_rows(inputs, size, batched)
            keys = [hashlib.sha256(self._digest + a + b).digest() for a, b in zip(examples, arguments, strict=True)]
            rows = list(map(self.store.get, keys))
            missing = [index for index, row in enumerate(rows) if row is None]
            subset = _select_rows(inputs, batched, missing) if 0 < len(missing) < size else inputs
        if missing:
            output, is_pure = call_checked(self.module, self._state, subset, len(missing))
            if not is_pure:
                on_impure()
                if subset is inputs:
                    return output
                raise UncacheableError
            with unobserved():
                for number, index in enumerate(missing):
                    rows[index] = _copy(output, slice(number, number + 1) if len(missing) > 1 else None)
                self.store.add({keys[index]: rows[index] for index in missing})
        return _copy(rows[0]) if size == 1 else _join_rows(rows, inputs)

    def call_each(self, group: ExampleGroup, inputs: Inputs, examples: Sequence[bytes]) -> Any:
        """Return the output under ``vmap``. The module runs alone on each example that is not cached."""
        remaining = iter(examples)

        def call(own: Inputs) -> Any:
            return self.call(own, [next(remaining)], on_impure=partial(group.refuse, "a frozen module has effects"))

        return group.call_each("a frozen module", call, [inputs])


def _hash_group(group: ExampleGroup, batch: Any) -> list[bytes]:
    """Return a digest of each example's tensors."""
    with group.suspend():
        return [hash_rows(own)[0] for own in group.unbind(list_tensors(batch_leaves(batch)))]


def _copy(value: Any, rows: slice | None = None) -> Any:
    """Clone the tensors of a nested batch, or some of their rows."""
    return map_batch(lambda x: (x if rows is None else x[rows]).clone() if isinstance(x, Tensor) else x, value)


def _select_rows(inputs: Inputs, batched: Sequence[bool], indices: Sequence[int]) -> Inputs:
    flags = iter(batched)
    subset: Inputs = map_batch(lambda x: x[list(indices)] if next(flags) and isinstance(x, Tensor) else x, inputs)
    return subset


def _join_rows(rows: Sequence[Any], inputs: Inputs) -> Any:
    """Concatenate the outputs of single examples. Raise UncacheableError if their shapes differ."""
    with unobserved():
        shapes = {tuple(leaf if leaf is None else (leaf.shape, leaf.dtype) for leaf in batch_leaves(r)) for r in rows}
        if len(shapes) > 1 or len(set(map(batch_structure, rows))) > 1:
            raise UncacheableError
        if any(leaf is not None and leaf.shape[:1] != (1,) for leaf in batch_leaves(rows[0])):
            raise UncacheableError
    tensors = [leaf for leaf in batch_leaves(inputs) if isinstance(leaf, Tensor)]

    def join(*leaves: Any) -> Tensor | None:
        if leaves[0] is None:
            return None
        # Ghost clipping follows which tensors have reordered rows. The empty tensors pass that on from the inputs.
        return torch.cat([*(tensor.new_empty(0, dtype=leaves[0].dtype) for tensor in tensors), *leaves])

    return map_batch(join, *rows)
