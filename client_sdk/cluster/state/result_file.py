"""The file in which a trained model comes back from the ranks; needs no torch."""

from __future__ import annotations

from pathlib import Path

from ....layout import Layout, Role
from ....modelfile import Model, ModelFile


def drop_frozen(layout: Layout) -> Layout:
    """The layout without its frozen tensors, which no training changes."""
    return Layout(tuple(tensor for tensor in layout.tensors if tensor.role is not Role.FROZEN))


def read_trained(path: Path, received: Model) -> Model:
    """The trained model: vectors mapped from the file, not read; frozen tensors those of ``received``.

    The file must stay as it is while the model is in use.

    Raises:
        LayoutMismatch: it was trained from another model.
        ConfigError: the file is missing, cut off, or no model file.
    """
    file = ModelFile.open(path)
    file.layout.require(drop_frozen(received.layout), "the trained model")
    return Model(
        received.layout,
        file.mapped(Role.TRAINABLE),
        file.mapped(Role.BUFFER),
        file.mapped(Role.COUNTER),
        received.frozen,
    )
