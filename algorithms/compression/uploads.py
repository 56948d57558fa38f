"""Compression of updates, with error feedback (Seide et al. 2014; Karimireddy et al. 2019).

    p = Δ + e        send C(p)        e ← p − C(p)

The residual e is site state, so it advances only if the update is counted. The sum of a site's counted uploads and its
residual therefore equals the sum of its counted updates.

A compressed update is the encoded trainable values (see ``stream``), then the rest of the update file unchanged.
Shape suffixes: D trainable values, C values of a block.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace

import numpy as np

from ...models.layout import Layout, Role, TensorSpec
from ...models.site_state import SiteState
from ...plan import Compression, ExamplePrivacy, Plan
from .codec import BLOCK_VALUES, LinearCodec
from .registry import codec_for
from .stream import BlockStream, Chunk, Reader, split_size

RESIDUAL = "residual"  # the group of the site state


@dataclass(frozen=True, slots=True)
class UpdateCompressor:
    """The compression of one round's updates.

    Attributes:
        settings: The codec and its options. With "none", ``compress`` only sends the residual of an earlier codec.
        round: The round in which the updates are trained.
        seed: The plan's seed.
        privacy: The DP-SGD settings. A residual enters only updates with the same settings, so that training without
            noise cannot leak into an update that is accounted as private.
    """

    settings: Compression
    round: int
    seed: int
    privacy: ExamplePrivacy | None = None

    @staticmethod
    def for_plan(plan: Plan, round: int = 1) -> UpdateCompressor | None:
        """Create the compressor for a round of a plan, or return None if the plan does not compress uploads."""
        settings = plan.upload_compression
        return None if settings is None else UpdateCompressor(settings, round, plan.seed, plan.example_privacy)

    def max_bytes(self, layout: Layout) -> int:
        """Return the largest size of a compressed update, which is the exact size with a built-in codec."""
        return self._open(layout).max_bytes + layout.update_bytes - 4 * layout.num_trainable

    def compress(self, layout: Layout, update: Iterable[Chunk], state: SiteState, site_seed: int) -> Iterator[Chunk]:
        """Yield the compressed form of an update file, and stage the next residual in ``state``.

        Raises:
            InvalidUpdate: A value is too large for the codec.
        """
        if self.settings.name == "none":
            yield from self._flush_residual(layout, Reader(update), state)
            return
        stream, reader, rng = self._open(layout), Reader(update), np.random.default_rng([site_seed, 1])
        key, residual_D = self._name_residual(layout), None
        if not stream.unbiased:  # a lost residual costs accuracy once, so it is no reason to leave the run
            residual_D = state.get(RESIDUAL, exact=False).get(key, np.zeros(layout.num_trainable, np.float32))
        start = 0
        for tensor, block in stream.list_blocks():
            values_C, window = reader.read_values(block.size), slice(start, start + block.size)
            with np.errstate(over="ignore"):  # the encoder rejects infinities
                values_C = values_C if residual_D is None else values_C + residual_D[window]
            data, decoded_C = stream.encode(tensor, block, values_C, rng)
            if residual_D is not None:
                residual_D[window] = values_C - decoded_C
            start += block.size
            yield data
        yield from reader.rest()
        if residual_D is not None:
            state.put(RESIDUAL, {key: residual_D})

    def decompress(self, layout: Layout, upload: Iterable[Chunk]) -> Iterator[Chunk]:
        """Yield the update file of a compressed update: exactly ``layout.update_bytes``, one block at a time.

        Raises:
            InvalidUpdate: The upload is malformed, or a decoded value is not finite.
        """
        stream, reader = self._open(layout), Reader(upload)
        for tensor, block in stream.list_blocks():
            yield stream.decode(tensor, block, reader).data.cast("B")
        yield from reader.stream(layout.update_bytes - 4 * layout.num_trainable)
        reader.require_end()

    def _flush_residual(self, layout: Layout, update: Reader, state: SiteState) -> Iterator[Chunk]:
        """Yield an uncompressed update that includes what the earlier, compressed ones have left out."""
        residual_D = state.get(RESIDUAL, exact=False).get(self._name_residual(layout))
        if residual_D is not None:
            for start in range(0, len(residual_D), BLOCK_VALUES):
                residual_C = residual_D[start : start + BLOCK_VALUES]
                yield (update.read_values(len(residual_C)) + residual_C).data.cast("B")
            state.put(RESIDUAL, {})
        yield from update.rest()

    def _name_residual(self, layout: Layout) -> str:
        context = f"{layout.digest}/{self.privacy.fingerprint() if self.privacy else ''}"
        return hashlib.sha256(context.encode()).hexdigest()[:16]

    def _open(self, layout: Layout) -> BlockStream:
        unbiased = not uses_error_feedback(self.settings)
        return BlockStream(codec_for(self.settings), layout, self.round, self.seed, unbiased)


def uses_error_feedback(settings: Compression) -> bool:
    """Return ``settings.error_feedback``, or the codec's default."""
    return codec_for(settings).error_feedback if settings.error_feedback is None else settings.error_feedback


def find_secagg_obstacle(settings: Compression) -> tuple[str, str] | None:
    """Return why these uploads must not enter secure aggregation, and the fix. Sites check this too."""
    if not isinstance(codec_for(settings), LinearCodec):
        return (
            f"secure aggregation sums the uploads unseen, and those of {settings.name!r} do not add up",
            'set compression.name = "random-k", which sends the same coordinates at every site, or "int8" under masks '
            "without central, distributed or shared noise",
        )
    if uses_error_feedback(settings):
        return (
            "under secure aggregation, the server could isolate one site's residual by summing it with empty updates",
            f"set compression.error_feedback = false: {settings.name!r} is then unbiased and needs no residual",
        )
    return None


def shrink_layout(layout: Layout, settings: Compression | None) -> Layout:
    """Return the layout of what secure aggregation sums: a linear codec's upload is an ordinary update file of it."""
    codec = None if settings is None else codec_for(settings)
    if not isinstance(codec, LinearCodec):
        return layout

    def shrink(tensor: TensorSpec) -> TensorSpec:
        return replace(tensor, shape=(sum(map(codec.count, split_size(tensor.size))),))

    return Layout(tuple(shrink(tensor) if tensor.role is Role.TRAINABLE else tensor for tensor in layout.tensors))
