"""Recognise the model files that belong to an extension, so that reading any other loads none."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from ..core import extensions
from ..core.files import storage_errors
from ..errors import ConfigError
from .card import Table
from .modelfile import ENCRYPTED_KEY, Model, ModelFile

PREPROCESSING = "preprocessing"  # the name of a tabular model's frozen tensor


def is_encrypted(path: Path) -> bool:
    """Return whether a file begins like the encrypted model of a homomorphic run."""
    start = f'{{"__metadata__":{{"{ENCRYPTED_KEY}"'.encode()
    with storage_errors(f"reading {path}"), path.open("rb") as file:
        return file.read(8 + len(start))[8:] == start


def read_class_names(source: Model | Path) -> Sequence[str]:
    """Return the class names of any model. A tabular model has them in its preprocessing."""
    model = source if isinstance(source, Model) else ModelFile.open(source)
    tabular = _find_tabular(model)
    return model.layout.labels if tabular is None else tabular.class_names


def describe_tabular_model(path: Path) -> dict[str, list[str | Table]]:
    """Return the sections of a card that only a tabular model has."""
    tabular = _find_tabular(ModelFile.open(path))
    return {} if tabular is None else extensions.no_code.describe_model(tabular)


def _find_tabular(model: Model | ModelFile) -> extensions.no_code.TabularModel | None:
    if all(tensor.name != PREPROCESSING for tensor in model.layout.tensors):
        return None
    unpack = extensions.no_code.TabularModel.from_model
    with suppress(ConfigError):  # another model's tensor has that name
        return unpack(model if isinstance(model, Model) else model.view())
    return None
