"""The files of one compressed step from a model to the next. The in-process simulator writes them too."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from ....algorithms.compression.downloads import add_residual, max_patch_bytes, write_patch
from ....algorithms.compression.stream import read_file
from ....models.modelfile import ModelFile
from ....plan import Compression
from ...storage.blobs import WrittenFile, hashed_file


@dataclass(frozen=True, slots=True)
class PatchedModel:
    """The model that sites reach by a patch, and its residual. The exact last model has neither."""

    model: WrittenFile
    patch: WrittenFile | None = None
    residual: WrittenFile | None = None


def patch_model(
    settings: Compression | None, old: Path, new: WrittenFile, residual: Path | None, stem: Path, *, last: bool
) -> PatchedModel:
    """Compress the step from ``old`` to ``new``, whose file is deleted unless it is the result.

    Args:
        settings: The codec for downloads, or None to return the exact model.
        old: The model that the sites hold.
        new: The model after the server optimizer's step from ``old``.
        residual: The difference between the exact model and ``old``, if any.
        stem: The path from which those of the outputs are derived.
        last: Return the exact model, without a patch. So does a model that is too small to gain from one.

    Raises:
        InvalidUpdate: A value is too large for the codec.
        StoreError: A file cannot be read or written.
    """
    layout = ModelFile.open(old).layout
    model_path, patch_path, residual_path = (Path(f"{stem}-{name}") for name in ("patched", "patch", "residual"))
    if last or settings is None or max_patch_bytes(settings, layout) >= old.stat().st_size:
        if residual is None:
            return PatchedModel(new)
        with hashed_file(model_path) as model:
            for chunk in add_residual(layout, read_file(new.path), read_file(residual)):
                model.write(chunk)
        result = PatchedModel(model.written)
    else:
        with hashed_file(model_path) as model, hashed_file(patch_path) as patch, hashed_file(residual_path) as errors:
            write_patch(
                settings,
                layout,
                old=read_file(old),
                new=read_file(new.path),
                residual=None if residual is None else read_file(residual),
                write_model=model.write,
                write_residual=errors.write,
                write=patch.write,
            )
        result = PatchedModel(model.written, patch.written, errors.written)
    new.path.unlink(missing_ok=True)
    return result
