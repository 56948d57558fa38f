"""The wire encoding of a model update.

Little-endian, without padding: D trainable differences, the algorithm's extras and B buffer values as float32, then
C integer buffer values as int64, in the model's tensor order. ``update_bytes`` of the layout with the extras
(``layout.add_extras``) is the exact length.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import Any

import numpy as np
import numpy.typing as npt

from ...algorithms.compression.stream import Chunk
from ...algorithms.compression.uploads import UpdateCompressor
from ...errors import InvalidUpdate
from ...models.layout import Layout, Role, first_not_finite
from ...models.modelfile import Model
from ...models.site_state import SiteState
from ...privacy.secagg.crypto.prg import stream
from ...privacy.secrets import Secret
from ...protos.messages import Assignment, Phase, UploadHeader, Work
from ..task import LocalResult

BLOCK_VALUES = 1 << 18


def update_blocks(
    received: Model,
    trained: Model,
    update_D: npt.NDArray[Any] | None = None,
    extras: Iterable[npt.NDArray[Any]] = (),
    *,
    dither: bool = False,
) -> Iterator[memoryview]:
    """Yield the encoded update in blocks of at most 2 MiB, to avoid a second copy in memory.

    Args:
        received: The model that the site received.
        trained: The model after training.
        update_D: The vector to send instead of the difference between the two.
        extras: The algorithm's validated extra vectors, in the order in which it declares them.
        dither: Whether to add secret noise of one float32 spacing to the trainable values; see ``add_dither``.

    Raises:
        LayoutMismatch: training changed a tensor's name, shape, dtype or role.
        InvalidUpdate: a value is not finite; the tensor is named.
    """
    layout = received.layout
    layout.require(trained.layout, "the trained model")
    draw = _seed_dither(trained) if dither else None
    for start in range(0, layout.num_trainable, BLOCK_VALUES):
        window = slice(start, start + BLOCK_VALUES)
        with np.errstate(over="ignore", invalid="ignore"):
            block = trained.trainable_D[window] - received.trainable_D[window] if update_D is None else update_D[window]
        _require_finite(block, layout, Role.TRAINABLE, start)
        if draw is not None:
            block = add_dither(block, received.trainable_D[window], trained.trainable_D[window], draw)
        yield _to_bytes(block, "<f4")
    for extra in extras:
        for start in range(0, extra.size, BLOCK_VALUES):
            yield _to_bytes(extra[start : start + BLOCK_VALUES], "<f4")
    for start in range(0, layout.num_sent_buffers, BLOCK_VALUES):
        block = trained.buffers_B[start : min(start + BLOCK_VALUES, layout.num_sent_buffers)]
        _require_finite(block, layout, Role.BUFFER, start)
        yield _to_bytes(block, "<f4")
    for start in range(0, layout.num_counters, BLOCK_VALUES):
        yield _to_bytes(trained.counters_C[start : start + BLOCK_VALUES], "<i8")


def apply_update(received: Model, update: bytes) -> Model:
    """Return the trained model from which ``update_blocks`` made an update without extras."""
    layout = received.layout
    values = np.frombuffer(update, "<f4", layout.num_trainable + layout.num_sent_buffers)
    change_D, buffers_B = np.split(values, [layout.num_trainable])
    buffers_B = np.concatenate([buffers_B, received.scale])
    counters_C = np.frombuffer(update[values.nbytes :], "<i8")
    return replace(received, trainable_D=received.trainable_D + change_D, buffers_B=buffers_B, counters_C=counters_C)


def add_dither(
    update_D: npt.NDArray[Any], received_D: npt.NDArray[Any], trained_D: npt.NDArray[Any], draw: Callable[[int], bytes]
) -> npt.NDArray[Any]:
    """Return the update with uniform noise as wide as each parameter's float32 spacing. Zeros stay zero.

    A difference of float32 values is a multiple of a spacing that the server knows. Without the noise, a weighted sum
    modulo the other sites' weights would reveal one site's multiple.
    """
    noise_D = np.frombuffer(draw(4 * len(update_D)), "<i4").astype(np.float32)
    noise_D *= np.spacing(np.maximum(np.abs(received_D), np.abs(trained_D))) * np.float32(2.0**-16)
    noise_D *= np.float32(2.0**-16) * (update_D != 0)
    return np.asarray(update_D + noise_D)


def needs_dither(assignment: Assignment) -> bool:
    """Return whether an update may enter a masked sum with example weights or staleness weights."""
    is_weighted = assignment.examples_per_weight > 0 or assignment.work.phase is Phase.PREPARE
    return assignment.protection == "masks" and is_weighted


def _seed_dither(trained: Model) -> Callable[[int], bytes]:
    """Key the noise with the trained values: only a party that knows them can remove it, and seeded runs repeat."""
    digest = hashlib.sha256(b"foedus/dither")
    digest.update(_to_bytes(trained.trainable_D, "<f4"))
    return stream(Secret(digest.digest()))


def encode_result(received: Model, result: LocalResult, *, dither: bool = False) -> Iterator[memoryview]:
    """Yield the blocks of a training result's update, with whatever its algorithm adds or replaces."""
    return update_blocks(received, result.model, result.update_D, result.extras.values(), dither=dither)


def encode_upload(
    received: Model,
    result: LocalResult,
    compressor: UpdateCompressor | None,
    state: SiteState,
    seed: int,
    *,
    dither: bool = False,
) -> Iterator[Chunk]:
    """Yield the blocks of ``encode_result``, compressed if the plan asks for it. ``state`` takes the residual."""
    blocks = encode_result(received, result, dither=dither)
    return blocks if compressor is None else compressor.compress(received.layout, blocks, state, seed)


def find_compressor(assignment: Assignment) -> UpdateCompressor | None:
    """Return the compressor for an assignment's update, if it asks for one."""
    # The server's choice is in no digest, so it must not alter what enters secure aggregation.
    chosen = assignment.chosen_compression if assignment.protection == "none" else None
    if (settings := assignment.compression or chosen) is None:
        return None
    return UpdateCompressor(settings, assignment.work.round, assignment.seed, assignment.privacy)


def build_upload_header(work: Work, model_sha256: str, result: LocalResult, size: int, sha256: str) -> UploadHeader:
    """Return the header for an encoded update of ``size`` bytes with the digest ``sha256``."""
    return UploadHeader(
        run=work.run,
        round=work.round,
        model_sha256=model_sha256,
        layout_sha256=result.model.layout.digest,
        num_bytes=size,
        sha256=sha256,
        num_examples=result.num_examples,
        num_steps=result.num_steps,
        metrics=result.metrics,
    )


def require_finite(model: Model) -> None:
    """Check that a model's parameters and buffers are finite.

    Raises:
        InvalidUpdate: a value is not finite; the tensor is named.
    """
    _require_finite(model.trainable_D, model.layout, Role.TRAINABLE, 0)
    _require_finite(model.buffers_B, model.layout, Role.BUFFER, 0)


def _to_bytes(block: npt.NDArray[Any], dtype: str) -> memoryview:
    return np.ascontiguousarray(block, dtype).data.cast("B")


def _require_finite(block: npt.NDArray[Any], layout: Layout, role: Role, start: int) -> None:
    first = first_not_finite(block)
    if first is None:
        return
    raise InvalidUpdate(
        f"training produced {block[first]} in tensor {_tensor_at(layout, role, start + first)!r}, "
        "expected finite values",
        hint="lower the learning rate, or look for invalid values in the data",
    )


def _tensor_at(layout: Layout, role: Role, index: int) -> str:
    for tensor in layout.of(role):
        if index < tensor.size:
            return tensor.name
        index -= tensor.size
    raise IndexError(f"the model has no {role} value at index {index}")
