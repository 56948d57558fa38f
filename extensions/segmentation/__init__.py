"""Segmentation of 3D scans in NIfTI files, with MONAI: the folder's checks, the task, and predicted masks."""

from typing import TYPE_CHECKING

from ...core.extensions import export_lazily

if TYPE_CHECKING:
    from .masks import write_masks
else:
    __getattr__ = export_lazily(__name__)
