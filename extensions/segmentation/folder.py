"""Read and check scans in the folder layout of the Medical Segmentation Decathlon.

Shape suffixes: C channels, and X, Y and Z voxels.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from itertools import product
from pathlib import Path
from typing import Any

import nibabel
import numpy as np
import numpy.typing as npt

from ...client_sdk.config.data_rules import InvalidRecords
from ...core.class_names import Names, normalise_name

Floats = npt.NDArray[np.floating[Any]]

IMAGES, LABELS, DESCRIPTION = "imagesTr", "labelsTr", "dataset.json"
NIFTI = re.compile(r"\.nii(\.gz)?$", re.IGNORECASE)
MAX_SHIFT = 0.05  # in voxels, between an image and its label; tools round the affine differently
_MILLIMETRES = {"meter": 1000.0, "micron": 0.001}
_MAX_NAMED = 20


@dataclass(frozen=True)
class Scan:
    """A labelled scan. ``stamp`` changes with its files, so that it can be the key of a cache."""

    name: str
    image: Path
    label: Path
    stamp: tuple[int, ...]


def read_volume(path: Path) -> tuple[Floats, Floats]:
    """Return a file's values_CXYZ, and the affine that maps a voxel's indices to millimetres."""
    try:
        file: Any = nibabel.load(path, mmap=False)
        values, affine = file.get_fdata(dtype=np.float32), file.affine.copy()
    except MemoryError:
        raise
    except Exception as error:  # a damaged file raises errors of gzip, zlib, NumPy or nibabel
        raise InvalidRecords(f"{path} cannot be read ({error}): export it again") from error
    affine[:3] *= _MILLIMETRES.get(str(nibabel.nifti1.unit_codes.label.get(file.header["xyzt_units"] % 8)), 1.0)
    if values.ndim < 3 or not np.isfinite(affine).all() or np.linalg.matrix_rank(affine[:3, :3]) < 3:
        raise InvalidRecords(f"{path} has no valid 3D geometry: export it again")
    return np.moveaxis(values.reshape(*values.shape[:3], -1), -1, 0), affine


def read_image(path: Path, channels: Names) -> tuple[Floats, Floats]:
    """Return the result of ``read_volume``. Raise InvalidRecords if the model cannot take it."""
    image_CXYZ, affine = read_volume(path)
    if len(image_CXYZ) != len(channels):
        raise InvalidRecords(f"{path} has {len(image_CXYZ)} channels, but the task's are {list(channels)}")
    if not np.isfinite(image_CXYZ).all():
        raise InvalidRecords(f"{path} has voxels that are NaN or infinite: give them a value")
    return image_CXYZ, affine


def list_files(folder: Path) -> dict[str, Path]:
    """Return a folder's NIfTI files by their names without the suffix. Hidden files, such as ``._*``, do not count."""
    files: dict[str, Path] = {}
    for path in sorted(folder.glob("[!.]*")):
        if NIFTI.search(path.name) and (other := files.setdefault(NIFTI.sub("", path.name), path)) != path:
            raise InvalidRecords(f"{other} and {path.name} are two files for one scan: remove one")
    if not files:
        raise InvalidRecords(f"there is no .nii or .nii.gz file in {folder}")
    return files


def list_scans(folder: Path, labels: Names, channels: Names) -> list[Scan]:
    """Return the scans of a folder. Raise InvalidRecords, which names the files, unless all suit the task."""
    images, masks = list_files(folder / IMAGES), list_files(folder / LABELS)
    pairs = _read_description(folder / DESCRIPTION, labels, channels) or {name: name for name in images}
    scans, faults = [], []
    for name, image in images.items():
        if name not in pairs:
            faults.append(f'{image} is not under "training" in {DESCRIPTION}: add it, or move it away')
        elif (label := masks.get(pairs[name])) is None:
            faults.append(f"{image} has no label in {LABELS}: add one, or move the scan away")
        else:
            states = [path.stat() for path in (image, label) if path.exists()]
            stamp = tuple(value for one in states for value in (one.st_size, one.st_ctime_ns))
            scans.append(Scan(name, image, label, stamp))
    used = {pairs.get(name, name) for name in images}
    faults += [f"{masks[name]} has no scan in {IMAGES}: add it, or move the label away" for name in masks.keys() - used]
    faults += filter(None, (_describe_fault(scan, len(labels), channels) for scan in scans))
    if faults:
        more = [f"and {len(faults) - _MAX_NAMED} more"] * (len(faults) > _MAX_NAMED)
        raise InvalidRecords("\n".join(["These files do not suit the task:", *sorted(faults)[:_MAX_NAMED], *more]))
    return scans


def _describe_fault(scan: Scan, num_classes: int, channels: Names) -> str:
    try:
        _check_scan(scan, num_classes, channels)
    except InvalidRecords as error:
        return str(error)
    return ""


@cache  # it keeps no error, so a file that could not be read is tried again
def _check_scan(scan: Scan, num_classes: int, channels: Names) -> None:
    (image_CXYZ, affine), (label_1XYZ, label_affine) = read_image(scan.image, channels), read_volume(scan.label)
    shape, fix = image_CXYZ.shape[1:], "export it on the scan's grid"
    if label_1XYZ.shape != (1, *shape):
        found = (*label_1XYZ.shape[1:], len(label_1XYZ))[: 3 + (len(label_1XYZ) > 1)]
        raise InvalidRecords(f"{scan.label} has the shape {found}, but its scan has {shape}: {fix}")
    corners = np.array(list(product(*((0, size) for size in shape), [1]))).T
    if (shift := np.abs(np.linalg.solve(affine, label_affine @ corners) - corners).max()) > MAX_SHIFT:
        raise InvalidRecords(f"{scan.label} has another affine than its scan, by up to {shift:.3g} voxels: {fix}")
    values = np.unique(label_1XYZ)
    unexpected = values[~np.isin(values.round(3), range(num_classes))]  # a header's slope makes integers inexact
    if len(unexpected):
        listed = ", ".join(f"{value:g}" for value in unexpected[:5])
        raise InvalidRecords(f"{scan.label} has the values {listed}, expected 0 to {num_classes - 1}: renumber them")


def _read_description(path: Path, labels: Names, channels: Names) -> dict[str, str]:
    """Compare ``dataset.json`` with the task, and return the name of each listed scan's label."""
    if not path.exists():
        return {}
    try:
        content = json.loads(path.read_bytes())
        _compare_names(path, "labels", content.get("labels"), labels, first=1)  # the background may have any name
        _compare_names(path, "modality", content.get("modality"), channels, first=0)
        pairs = [(one["image"], one["label"]) for one in content.get("training") or ()]
        return {_name_scan(image): _name_scan(label) for image, label in pairs}
    except InvalidRecords:
        raise
    except (OSError, ValueError, LookupError, AttributeError, TypeError) as error:
        raise InvalidRecords(f"{path} is not in the Decathlon's format ({error!r}): correct or remove it") from error


def _compare_names(path: Path, key: str, found: Mapping[str, str] | None, names: Names, *, first: int) -> None:
    expected = {number: normalise_name(name) for number, name in enumerate(names) if number >= first}
    if found and expected != {int(one): normalise_name(name) for one, name in found.items() if int(one) >= first}:
        raise InvalidRecords(
            f'{path} has "{key}": {dict(found)}, but the task has {dict(enumerate(names))}: '
            "correct the task for all sites, or this site's files"
        )


def _name_scan(path: str) -> str:
    return NIFTI.sub("", re.split(r"[/\\]", path)[-1])
