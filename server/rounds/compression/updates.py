"""Decoding of compressed updates into ordinary update files.

The inbox keeps an upload as it arrived, so that its digest can be verified after a restart. It is decoded once on
arrival, to validate it, and again for the aggregation.
"""

from __future__ import annotations

from pathlib import Path

from ....algorithms.compression.auto import identify_compressor
from ....algorithms.compression.stream import Reader, read_file
from ....algorithms.compression.uploads import UpdateCompressor
from ....core.files import atomic_write, storage_errors
from ....models.layout import Layout
from ....plan import Plan
from ...model_update.update_file import UpdateFile, scan, scan_values


def scan_upload(plan: Plan, round: int, layout: Layout, path: Path) -> None:
    """Validate a plain upload of ``round``, compressed or not, without writing anything. Raises like ``scan``."""
    if (compressor := _find_compressor(plan, round, layout, path)) is None:
        scan(layout, path)
        return
    reader = Reader(compressor.decompress(layout, read_file(path)))
    scan_values(layout, lambda _, size: reader.read_values(size))
    for _ in reader.rest():  # the counters, and the check for trailing bytes
        pass


def open_update(plan: Plan, round: int, layout: Layout, path: Path) -> UpdateFile:
    """Return the update file for an upload or a securely aggregated mean of ``round``.

    If it is compressed, it is written to ``locate_decoded(path)``, which the caller must delete.

    Raises:
        LayoutMismatch, InvalidUpdate: The file is not an update of this layout.
        StoreError: A file cannot be read or written.
    """
    if (compressor := _find_compressor(plan, round, layout, path)) is None:
        return UpdateFile.open(path, layout)
    with atomic_write(locate_decoded(path), durable=False) as file:
        file.writelines(compressor.decompress(layout, read_file(path)))
    return UpdateFile.open(locate_decoded(path), layout)


def locate_decoded(path: Path) -> Path:
    """Return where ``open_update`` writes the decoded form of ``path``."""
    return path.with_name(f"{path.name}~decoded")


def _find_compressor(plan: Plan, round: int, layout: Layout, path: Path) -> UpdateCompressor | None:
    with storage_errors(f"reading {path}"):
        return identify_compressor(plan, round, layout, path.stat().st_size)
