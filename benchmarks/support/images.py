"""Image dataset loading for the accuracy benchmarks."""

from __future__ import annotations

from functools import cache
from pathlib import Path

from foedus.errors import ConfigError
from foedus.simulations.datasets.images import Images, load_images


@cache
def load_dataset(folder: Path | None) -> Images:
    """Load a folder of IDX files, or scikit-learn's digits if None. Exit with an install hint if missing."""
    try:
        return load_images("digits" if folder is None else str(folder))
    except ConfigError as error:
        raise SystemExit(f"{error}. {error.hint}") from None
