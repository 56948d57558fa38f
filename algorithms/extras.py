"""Layout and validation of the extra vectors that an algorithm uploads and broadcasts."""

from __future__ import annotations

import base64
from collections.abc import Sequence

import numpy as np

from ..errors import ConfigError, InvalidUpdate
from ..models.layout import Layout, add_extras, first_not_finite
from ..plan import AlgorithmPlan
from .interface import Extra, Tensors, Vector
from .registry import algorithm_for
from .scaling.measuring_round import declare_histograms
from .tuning.run_structure import bind_structure

HEADER_BYTES = 1024  # upper bound on the safetensors header, per vector


def list_uploads(plan: AlgorithmPlan | None, layout: Layout, round: int = 0) -> tuple[Extra, ...]:
    """Return the vectors that a site sends with its update, in this round or else in those after the first."""
    own = () if plan is None else algorithm_for(plan).uploads(layout)
    return (*own, *declare_histograms(bind_structure(layout, plan), round))


def list_downloads(plan: AlgorithmPlan | None, layout: Layout) -> tuple[Extra, ...]:
    """Return the vectors that the server sends with the model, from the second round on."""
    return () if plan is None else algorithm_for(plan).downloads(layout)


def build_update_layout(plan: AlgorithmPlan | None, layout: Layout, round: int = 0) -> Layout:
    """Return the layout of an update file, given that of the model."""
    return add_extras(layout, {extra.name: extra.size for extra in list_uploads(plan, layout, round)})


def bound_broadcast_bytes(plan: AlgorithmPlan | None, layout: Layout) -> int:
    """Return the largest size of a valid broadcast file."""
    return sum(4 * extra.size + HEADER_BYTES for extra in list_downloads(plan, layout))


def split_extras(declared: Sequence[Extra], values_E: Vector) -> Tensors:
    """Return views of concatenated vectors, by name."""
    ends = np.cumsum([extra.size for extra in declared], dtype=int)
    return {extra.name: values_E[end - extra.size : end] for extra, end in zip(declared, ends, strict=True)}


def encode_extras(extras: Tensors) -> str:
    """Return the result of ``validate_extras`` as text, for a report that has no update file."""
    return base64.b64encode(b"".join(values.astype("<f4").tobytes() for values in extras.values())).decode()


def decode_extras(declared: Sequence[Extra], text: str) -> Vector:
    """Return the concatenated vectors of ``encode_extras``. Raise InvalidUpdate unless they are as declared."""
    try:
        values_E = np.frombuffer(base64.b64decode(text, validate=True), "<f4")
    except ValueError:
        raise InvalidUpdate("the extras are not float32 values in Base64") from None
    size = sum(extra.size for extra in declared)
    if values_E.size != size:
        raise InvalidUpdate(f"the extras have {values_E.size} values, expected {size}")
    if first_not_finite(values_E) is not None:
        raise InvalidUpdate("the extras have a value that is not finite")
    return values_E


def validate_extras(algorithm: str, declared: Sequence[Extra], extras: Tensors) -> Tensors:
    """Return the declared vectors as float32, in their order. Nothing else may be sent.

    Raises:
        ConfigError: The names or sizes differ from the declared ones.
        InvalidUpdate: A value is not finite.
    """
    sizes = {extra.name: extra.size for extra in declared}
    if (found := {name: np.size(values) for name, values in extras.items()}) != sizes:
        raise ConfigError(f"algorithm {algorithm!r} has extras of sizes {found}, but declares {sizes}")
    vectors = {name: np.asarray(extras[name], np.float32) for name in sizes}
    for name, vector in vectors.items():
        if first_not_finite(vector) is not None:
            raise InvalidUpdate(
                f"the {name!r} of algorithm {algorithm!r} is not finite", hint="lower the learning rate"
            )
    return {name: vector if vector.ndim == 1 else vector.reshape(-1) for name, vector in vectors.items()}


def require_maskable(plan: AlgorithmPlan | None, layout: Layout) -> None:
    """Raise ConfigError if secure aggregation would not hide a site's update when these extras are summed too."""
    for extra in list_uploads(plan, layout):
        if plan is not None and not extra.maskable:
            raise ConfigError(
                f"algorithm {plan.name!r} cannot be combined with secure aggregation as configured: the sum of "
                f"{extra.name!r} ({extra.description}) and the sum of the updates together can reveal one update",
                hint='leave the options of the algorithm at their defaults, or set protection = "none"',
            )
