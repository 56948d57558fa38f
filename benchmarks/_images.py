"""The images that a benchmark was told to train on."""

from __future__ import annotations

from functools import cache
from pathlib import Path

from foedus.errors import ConfigError
from foedus.simulations.datasets.images import Images, load_images


@cache
def images_from(folder: Path | None) -> Images:
    """Those of a folder with four idx files, or scikit-learn's digits.

    Raises:
        SystemExit: there are none, with where to find them.
    """
    try:
        return load_images("digits" if folder is None else str(folder))
    except ConfigError as error:
        raise SystemExit(f"{error}. {error.hint}") from None
