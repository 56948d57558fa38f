"""Conversion between Flower records and foedus models and results.

numpy has no bfloat16, so frozen bfloat16 tensors are sent as int16 with the same bits, and trainable ones as float32.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import numpy.typing as npt

from ...core.extras import explain_imports

with explain_imports():
    from flwr.app import Array, ArrayRecord, ConfigRecord, RecordDict

from ...algorithms.extras import list_uploads
from ...algorithms.interface import Tensors
from ...client_sdk.task import LocalResult
from ...client_sdk.trainer.validation import validate_result
from ...errors import InvalidUpdate, LayoutMismatch
from ...metrics.reported import flatten_metrics, keep_finite
from ...models.layout import Layout, Role, TensorSpec, infer_layout
from ...models.modelfile import Model
from ...plan import AlgorithmPlan

Arrays = dict[str, npt.NDArray[Any]]

ALGORITHM, EXTRAS, UPDATE = "foedus-algorithm", "foedus-extras", "foedus-update"  # keys of records in a message


def arrays_of(model: Model) -> ArrayRecord:
    """Convert a model, such as ``task.initial(seed)``, to the ArrayRecord that starts a strategy."""
    frozen = {
        tensor.name: np.frombuffer(model.frozen[tensor.name], _frozen_dtype(tensor)).reshape(tensor.shape)
        for tensor in model.layout.of(Role.FROZEN)
    }
    return ArrayRecord({name: Array(array) for name, array in (model.arrays() | frozen).items()})


def model_of(record: ArrayRecord, layout: Layout | None = None) -> Model:
    """Convert an ArrayRecord to a model. Without a layout, floats are trainable and integers are counters.

    Raises:
        LayoutMismatch: A tensor is missing or has the wrong shape.
        ConfigError: An array has an unsupported dtype.
    """
    arrays = decode_arrays(record)
    layout = layout or infer_layout(arrays)
    missing = [tensor.name for tensor in layout.tensors if tensor.name not in arrays]
    if missing:
        raise LayoutMismatch(f"tensor {missing[0]!r} is missing")
    frozen = {
        tensor.name: np.ascontiguousarray(arrays[tensor.name], _frozen_dtype(tensor)).tobytes()
        for tensor in layout.of(Role.FROZEN)
    }
    return Model.of(layout, arrays, frozen)


def to_record(model: Model, received: ArrayRecord) -> ArrayRecord:
    """Convert a model to the names, order and dtypes of ``received``, whose frozen arrays are reused."""
    arrays = model.arrays()
    with np.errstate(over="ignore"):
        return ArrayRecord(
            {name: Array(arrays[name].astype(old.dtype)) if name in arrays else old for name, old in received.items()}
        )


def pack_vectors(vectors: Tensors) -> ArrayRecord:
    """Convert an algorithm's vectors to a record."""
    return ArrayRecord({name: Array(vector) for name, vector in vectors.items()})


def add_broadcast(content: RecordDict, algorithm: AlgorithmPlan | None, broadcast: Tensors) -> None:
    """Add the server's algorithm, and the vectors that it sends with the model, to a message's content."""
    if algorithm is not None:
        content[ALGORITHM] = ConfigRecord(algorithm.model_dump())
    if broadcast:
        content[EXTRAS] = pack_vectors(broadcast)


def parse_result(
    content: RecordDict, sent: Model, weighted_by: str, algorithm: AlgorithmPlan | None = None, round: int = 0
) -> LocalResult:
    """Parse and validate an untrusted training reply.

    Raises:
        ProtocolError: The reply does not match the layout of ``sent``, or its example count is invalid.
    """
    records = dict(content.array_records)
    sizes = {extra.name: extra.size for extra in list_uploads(algorithm, sent.layout, round)}
    extras = parse_vectors(records.pop(EXTRAS, ArrayRecord()), sizes)
    update_D = None
    if UPDATE in records:
        update_D = parse_vectors(records.pop(UPDATE), {UPDATE: sent.layout.num_trainable})[UPDATE]
    if len(records) != 1:
        raise InvalidUpdate(f"the reply has {len(records)} ArrayRecords, expected one")
    arrays = decode_arrays(next(iter(records.values())))
    for tensor in sent.layout.tensors:
        if tensor.role is not Role.FROZEN and tensor.name in arrays:
            dtype = arrays[tensor.name].dtype
            if dtype.kind not in ("iub" if tensor.role is Role.COUNTER else "fiub"):
                raise LayoutMismatch(f"tensor {tensor.name!r} has dtype {dtype}, expected {tensor.dtype}")
    with np.errstate(over="ignore"):  # overflowed values are later rejected as non-finite
        model = Model.of(sent.layout, arrays, sent.frozen)
    num_examples, metrics = parse_metrics(content, weighted_by)
    return validate_result(
        LocalResult(
            model=model, num_examples=num_examples, num_steps=0, metrics=metrics, extras=extras, update_D=update_D
        )
    )


def parse_vectors(record: ArrayRecord, sizes: Mapping[str, int]) -> Tensors:
    """Return a record's finite float32 vectors in the order of ``sizes``, or raise ``InvalidUpdate``."""
    arrays = decode_arrays(record)
    for name, size in sizes.items():
        vector = arrays.get(name, np.zeros(0))
        if vector.dtype != np.float32 or vector.shape != (size,) or not np.isfinite(vector).all():
            raise InvalidUpdate(f"expected {size} finite float32 values in {name!r}")
    return {name: arrays[name] for name in sizes}


def parse_metrics(content: RecordDict, weighted_by: str) -> tuple[int, Mapping[str, float]]:
    """Return a reply's example count and its usable metrics, or raise ``InvalidUpdate``."""
    values = {name: value for record in content.metric_records.values() for name, value in record.items()}
    count = values.pop(weighted_by, None)
    if isinstance(count, list) or count is None or not 0 <= count < np.inf or count != int(count):
        raise InvalidUpdate(f"{weighted_by} is {str(count)[:80]}, expected a non-negative integer")
    return int(count), keep_finite(flatten_metrics(values, int(count)))


def decode_arrays(record: ArrayRecord) -> Arrays:
    """Decode the record's arrays, or raise ``InvalidUpdate``."""
    arrays: Arrays = {}
    for name, array in record.items():
        try:
            arrays[name] = np.asarray(array.numpy())
        except Exception as error:  # noqa: BLE001  (untrusted bytes can make numpy raise anything)
            raise InvalidUpdate(f"array {name[:80]!r} cannot be read: {error}") from None
    return arrays


def _frozen_dtype(tensor: TensorSpec) -> str:
    return "int16" if tensor.dtype == "bfloat16" else tensor.dtype
