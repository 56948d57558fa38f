"""Carry the mark of an adapted model, which is not private, through other formats."""

from __future__ import annotations

from pathlib import Path

from ...core.files import atomic_write
from ..modelfile import ADAPTED_KEY, NOT_PRIVATE, ModelFile, _read_blocks, _read_header, encode_table
from .checkpoint import is_foedus_model, open_checkpoint


def is_adapted(source: Path) -> bool:
    """Return whether a model file, or any file of a checkpoint, has the mark."""
    if is_foedus_model(source):
        return ModelFile.open(source).layout.is_adapted
    paths = {tensor.path for tensor in open_checkpoint(source).tensors.values()}
    return any(ADAPTED_KEY in (_read_header(path)[0].get("__metadata__") or {}) for path in paths)


def mark_folder(folder: Path) -> None:
    """Add the mark to the metadata of an export's safetensors and ONNX files, and let only its owner read it."""
    folder.chmod(0o700)
    for path in list(folder.rglob("*.safetensors")):
        table, offset, size = _read_header(path)
        table.setdefault("__metadata__", {})[ADAPTED_KEY] = NOT_PRIVATE
        with atomic_write(path) as file:
            file.write(encode_table(table))
            file.writelines(_read_blocks(path, offset, size - offset))
    for path in folder.glob("*.onnx"):
        import onnx

        graph = onnx.load(path, load_external_data=False)
        graph.metadata_props.add(key=ADAPTED_KEY, value=NOT_PRIVATE)
        path.write_bytes(graph.SerializeToString())
