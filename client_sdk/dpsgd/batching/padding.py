"""Pad sequences to a few lengths, as the task's collate function would, so that they can share a pass.

Whether and how an example is padded follows from its own outline, and from the model at the start of the round. Each
trial uses synthetic examples and random trainable weights, so it does not matter which record or step has caused it.
In an outline here, the size -n stands for all lengths that are padded to n.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from ...task import no_check
from ...training.attention_masks import keep_attention_masks
from ...training.batch_types import batch_leaves, map_batch
from ...training.loading import CPU, Batches
from ...training.rng import seed_everything
from ..checks.digests import UncacheableError, describe_settings, hash_batch, hash_module
from ..checks.passes import open_passes
from ..checks.probe import randomize
from ..gradients.model_state import ModelState
from ..graph.tracer import Tracer
from ..loading.failures import release_frames
from ..loading.outline import Outline
from ..loading.stacks import list_stackable
from ..loss.losses import Losses
from ..paths.clipper import trainable_parameters
from ..runner import Runner
from ..tracing.shards import Shards

# Above 16, padding adds at most half of a sequence's length. Longer sequences have enough work for a pass of their own.
LENGTHS = (8, 16, 24, 32, 48, 64, 96, 128, 192, 256, 384, 512)
_PADDED = {length: -next(one for one in LENGTHS if one > length) for length in range(1, 512) if length not in LENGTHS}
_SHORTEST = {-length: below + 1 for below, length in zip((0, *LENGTHS), LENGTHS, strict=False)}
_LONGEST = {-length: length - 1 for length in LENGTHS}
_FULL = {-length: length for length in LENGTHS}
# A sequence that repeats one step, or its negative, shows whether a maximum or a minimum ignores the padding.
_TRIALS = ((_SHORTEST, 0), (_LONGEST, 1), (_SHORTEST, -1))
_MOST_VALUES = 1 << 16  # of an example
_TOLERANCE = 1e-4  # of the gradient's norm


class _Pad(NamedTuple):
    """The shapes of a tensor for the shortest and for a padded example, and the value of the padding."""

    shortest: Sequence[int]
    padded: Sequence[int]
    value: float


class Padding:
    """The padding of one round. Create it before DP-SGD adds its hooks to the model.

    Args:
        model: The model that trains.
        losses: The task's losses, which keep the results for later rounds.
        data: Gives the collate function and the device. Its examples are not read.
        remove_centres: Suspends the centres that the server has chosen for this round.
        variant: Tells rounds apart whose hooks differ otherwise.
        base: A digest of the frozen weights. Without it, they are hashed.
    """

    def __init__(
        self,
        model: nn.Module,
        losses: Losses,
        data: Batches,
        remove_centres: Callable[[], AbstractContextManager[None]],
        variant: bool,
        base: bytes = b"",
    ) -> None:
        self._model, self._losses, self._data, self._remove_centres = model, losses, data, remove_centres
        tables = (one for one in model.modules() if isinstance(one, nn.Embedding | nn.EmbeddingBag))
        self._padding_rows = {
            table: table.weight.data[table.padding_idx].clone()
            for table in tables
            if table.padding_idx is not None and table.weight.requires_grad
        }
        results: Any = {}, {}, {}
        with suppress(UncacheableError):
            frozen = [] if base else [one for one in model.parameters() if not one.requires_grad]
            kept = [*self._padding_rows.values(), *frozen]
            settings = (
                describe_settings(),
                variant,
                base,
                losses.weights.clips_by_class,
                getattr(data.collate, "__name__", ""),
            )
            digest = hash_batch([hash_module(model, parameters=False), [one.cpu() for one in kept], settings])
            results = losses.paddings.get(digest, results)
            losses.paddings.clear()
            losses.paddings[digest] = results
        self._pads: dict[Outline, list[_Pad] | None] = results[0]
        self._observed: dict[Outline, list[_Pad] | None] = results[1]
        self._verdicts: dict[Outline, bool] = results[2]

    def pad(self, stacked: Any, outline: Outline) -> Any:
        """Return a padded stack of batches of one, or None if examples with this outline stay as they are."""
        if outline not in self._pads:
            self._pads[outline] = self._choose_pads(outline)
        pads = self._pads[outline]
        try:
            return None if pads is None else _pad(stacked, pads)
        except (ValueError, RuntimeError):  # the collate function's shapes or dtypes depend on the example's values
            return None

    def _choose_pads(self, outline: Outline) -> list[_Pad] | None:
        sizes = {size: _PADDED[size] for size in outline.list_sizes() if size in _PADDED}
        sizes = {size: padded for size, padded in sizes.items() if self._observe(outline.resize({size: padded}))}
        outline = outline.resize(sizes)
        pads = self._observe(outline) if sizes else None
        if pads is not None and outline not in self._verdicts:
            self._verdicts[outline] = False
            with _ignore_errors(), self._randomize():
                self._verdicts[outline] = self._keeps_gradients(outline, pads)
        return pads if self._verdicts.get(outline) else None

    def _observe(self, outline: Outline) -> list[_Pad] | None:
        if outline not in self._observed:
            self._observed[outline] = None
            with _ignore_errors():
                self._observed[outline] = self._read_pads(outline)
        return self._observed[outline]

    def _read_pads(self, outline: Outline) -> list[_Pad] | None:
        """Return how the collate function pads a short example beside a long one, if it appends a constant."""
        if sum(math.prod(leaf.shape) for leaf in outline.resize(_FULL).leaves) > _MOST_VALUES:
            return None
        short, full = (partial(_synthesize, outline, lengths, 0, is_wide=True) for lengths in (_SHORTEST, _FULL))
        alone, padded, pair = (_list_tensors(self._collate(*makers)) for makers in ([short], [full], [short, full]))
        if [one.shape for one in alone] == [one.shape for one in padded]:
            return None
        for cut in (slice, lambda size: slice(-size, None)):  # the function may sort the examples by length
            rows = [both[tuple(map(cut, one.shape))] for both, one in zip(pair, padded, strict=True)]
            pads = [_Pad(one.shape, row.shape, row.flatten()[-1].item()) for one, row in zip(alone, rows, strict=True)]
            if all(map(partial(torch.allclose, rtol=0, atol=0, equal_nan=True), _pad(alone, pads), rows)):
                return pads
        return None

    def _keeps_gradients(self, outline: Outline, pads: list[_Pad]) -> bool:
        """Return whether padded examples of different lengths share a graph, and have the gradients that they had."""
        passes, singles = open_passes(Runner(self._model), self._losses, replace(self._data, check=no_check)), []
        has_gradient = False
        for lengths, sign in _TRIALS:
            for is_wide in (True, False):
                load = partial(self._collate, partial(_synthesize, outline, lengths, sign, is_wide=is_wide))
                if (expected := passes.run(load, exact=True).sketch) is not None:
                    break
            singles.append(_pad(load(), pads))
            found = passes.run(lambda: _pad(load(), pads), exact=True).sketch  # noqa: B023
            if expected is None or found is None or (found - expected).norm() > _TOLERANCE * expected.norm():
                return False
            has_gradient |= bool(expected.any())
        if not has_gradient or len(list_stackable(singles)) > 1:
            return False
        tracer, traces = Tracer(self._model, self._data.device, Shards()), []
        for single in singles[:2]:
            with keep_attention_masks(anywhere=True):
                traces.append(tracer.trace(partial(self._losses, self._model, size=1), single, 0, ()).trace)
            passes.state.restore()
        return not traces[0].obstacle and traces[0].outcomes == traces[1].outcomes

    def _collate(self, *makers: Callable[[], Any]) -> Any:
        seed_everything(0, CPU)
        return self._data.collate([make() for make in makers])

    @contextmanager
    def _randomize(self) -> Iterator[None]:
        with self._remove_centres():
            saved = ModelState(self._model, self._losses.loss, self._losses.example_losses)
            try:
                randomize(trainable_parameters(self._model), self._data.device)
                for table, row in self._padding_rows.items():
                    table.weight.data[table.padding_idx] = row
                yield
            finally:
                saved.restore()


@contextmanager
def _ignore_errors() -> Iterator[None]:
    try:
        yield
    except Exception as error:  # noqa: BLE001  (the task may reject synthetic values, or another length)
        release_frames(error)


def _synthesize(outline: Outline, lengths: dict[int, int], sign: int, *, is_wide: bool) -> Any:
    """Return an example. With a ``sign``, its sequences repeat one step. Values that are not wide lie in [0, 1]."""

    def draw(place: int, shape: tuple[int, ...], is_real: bool) -> Any:
        random, sizes = np.random.default_rng(place), outline.leaves[place].shape
        is_sequence = min(sizes, default=0) < 0
        drawn = [1 if sign and size < 0 else length for size, length in zip(sizes, shape, strict=True)]
        if is_wide and is_sequence:
            values = 2 * (sign or 1) * random.standard_normal(drawn) if is_real else random.integers(1, 5, drawn)
        else:
            values = random.random(drawn) if is_real else random.integers(int(bool(sign) and is_sequence), 2, drawn)
        return np.broadcast_to(values, shape).copy()

    return outline.resize(lengths).build(draw)


def _list_tensors(batch: Any) -> list[Tensor]:
    return [leaf for leaf in batch_leaves(batch) if isinstance(leaf, Tensor)]


def _pad(batch: Any, pads: Sequence[_Pad]) -> Any:
    """Pad the last dimensions of a batch's tensors. Raise ValueError if the trial has not covered their sizes."""
    padded = {}
    for tensor, (shortest, longest, value) in zip(_list_tensors(batch), pads, strict=True):
        widths: list[int] = []
        for size, least, most in zip(tensor.shape[tensor.dim() - len(longest) :], shortest, longest, strict=True):
            if not least <= size <= most:
                raise ValueError(size)
            widths = [0, most - size, *widths]
        if any(widths):
            padded[id(tensor)] = functional.pad(tensor, widths, value=value)
    return map_batch(lambda leaf: padded.get(id(leaf), leaf), batch)
