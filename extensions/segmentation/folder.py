"""Read and check scans in the folder layout of the Medical Segmentation Decathlon or of nnU-Net.

Shape suffixes: C channels, and X, Y and Z voxels.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Mapping, Sequence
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
_CHANNEL = re.compile(r"(.+)_([0-9]{4})")  # nnU-Net has a file for each channel
_MILLIMETRES = {"meter": 1000.0, "micron": 0.001}
_MAX_NAMED = 20


@dataclass(frozen=True)
class Scan:
    """A labelled scan. ``stamp`` changes with its files, so that it can be the key of a cache."""

    name: str
    images: tuple[Path, ...]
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
    fix = "convert it from DICOM again, or set its true affine with nibabel's set_sform and set_qform"
    forms = [form for form, code in (file.get_sform(coded=True), file.get_qform(coded=True)) if code]
    if not forms:  # nibabel has made up an affine
        raise InvalidRecords(f"{path} states no orientation, so left and right are unknown: {fix}")
    if np.linalg.det(forms[0]) * np.linalg.det(forms[-1]) < 0:
        raise InvalidRecords(f"{path} has an sform and a qform that mirror each other: {fix}")
    return np.moveaxis(values.reshape(*values.shape[:3], -1), -1, 0), affine


def read_image(paths: Sequence[Path], channels: Names) -> tuple[Floats, Floats]:
    """Return the channels of an image's files, and their affine. Raise InvalidRecords if the model cannot take them."""
    first_CXYZ, affine = read_volume(paths[0])
    parts = [first_CXYZ, *(_read_on_grid(path, first_CXYZ.shape[1:], affine) for path in paths[1:])]
    if (count := sum(map(len, parts))) != len(channels):
        raise InvalidRecords(f"{paths[0]} has {count} channels, but the task's are {list(channels)}")
    for path, part_CXYZ in zip(paths, parts, strict=True):
        if not np.isfinite(part_CXYZ).all():
            raise InvalidRecords(f"{path} has voxels that are NaN or infinite: give them a value")
    return np.concatenate(parts), affine


def _read_on_grid(path: Path, shape: tuple[int, ...], affine: Floats) -> Floats:
    """Return a label or a further channel, which must have the grid of its scan."""
    (values_1XYZ, own_affine), fix = read_volume(path), "export it on the scan's grid"
    if values_1XYZ.shape != (1, *shape):
        found = (*values_1XYZ.shape[1:], len(values_1XYZ))[: 3 + (len(values_1XYZ) > 1)]
        raise InvalidRecords(f"{path} has the shape {found}, but its scan has {shape}: {fix}")
    corners = np.array(list(product(*((0, size) for size in shape), [1]))).T
    if (shift := np.abs(np.linalg.solve(affine, own_affine @ corners) - corners).max()) > MAX_SHIFT:
        raise InvalidRecords(f"{path} has another affine than its scan, by up to {shift:.3g} voxels: {fix}")
    return values_1XYZ


def list_files(folder: Path) -> dict[str, Path]:
    """Return a folder's NIfTI files by their names without the suffix. Hidden files, such as ``._*``, do not count."""
    files: dict[str, Path] = {}
    for path in sorted(folder.glob("[!.]*")):
        if NIFTI.search(path.name) and (other := files.setdefault(NIFTI.sub("", path.name), path)) != path:
            raise InvalidRecords(f"{other} and {path.name} are two files for one scan: remove one")
    if not files:
        raise InvalidRecords(f"there is no .nii or .nii.gz file in {folder}")
    return files


def list_images(folder: Path, channels: Names, labelled: Collection[str] = ()) -> dict[str, tuple[Path, ...]]:
    """Return the files of each image. ``NAME_0001`` can be a channel of ``NAME``, or a scan of its own.

    The names of the ``labelled`` scans decide that. Without labels, the files and the number of channels do.
    """
    files = list_files(folder)
    images: dict[str, tuple[Path, ...]] = {name: (path,) for name, path in files.items()}
    numbered = [match for name in files if (match := _CHANNEL.fullmatch(name))]
    if labelled:
        are_channels = not any(one[0] in labelled for one in numbered)
    elif len(channels) == 1:
        are_channels = all(name.endswith("_0000") for name in files)
    else:
        are_channels = bool(numbered) and len(read_volume(files[numbered[0][0]])[0]) == 1
    for one in numbered if are_channels else ():
        if one[1] in files:
            raise InvalidRecords(f"{files[one[1]]} and {files[one[0]].name} are two files for one scan: remove one")
        del images[one[0]]
        names = [f"{one[1]}_{number:04}" for number in range(max(len(channels), int(one[2]) + 1))]
        images[one[1]] = tuple(files.get(name, folder / f"{name}.nii.gz") for name in names)
    return images


def list_scans(folder: Path, labels: Names, channels: Names) -> list[Scan]:
    """Return the scans of a folder. Raise InvalidRecords, which names the files, unless all suit the task."""
    masks, pairs = list_files(folder / LABELS), _read_description(folder / DESCRIPTION, labels, channels)
    images = list_images(folder / IMAGES, channels, pairs or masks)
    pairs = pairs or {name: name for name in images}
    scans, faults = [], []
    for name, files in images.items():
        if name not in pairs:
            faults.append(f'{files[0]} is not under "training" in {DESCRIPTION}: add it, or move it away')
        elif (label := masks.get(pairs[name])) is None:
            faults.append(f"{files[0]} has no label in {LABELS}: add one, or move the scan away")
        else:
            states = [path.stat() for path in (*files, label) if path.exists()]
            stamp = tuple(value for one in states for value in (one.st_size, one.st_ctime_ns))
            scans.append(Scan(name, files, label, stamp))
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
    image_CXYZ, affine = read_image(scan.images, channels)
    values = np.unique(_read_on_grid(scan.label, image_CXYZ.shape[1:], affine))
    file: Any = nibabel.load(scan.label)
    step = abs(file.dataobj.slope)  # nibabel stores floats as multiples of it, so that 1 can become 0.996
    is_whole = np.abs(values - values.round()) <= 0.01 + (step / 2 if step < 1 else 0)
    if len(unexpected := values[~(is_whole & np.isin(values.round(), range(num_classes)))]):
        listed = ", ".join(f"{value:g}" for value in unexpected[:5])
        fix = "renumber them" if is_whole.all() else "save whole numbers, and resample labels by nearest neighbour"
        raise InvalidRecords(f"{scan.label} has the values {listed}, expected 0 to {num_classes - 1}: {fix}")


def _read_description(path: Path, labels: Names, channels: Names) -> dict[str, str]:
    """Compare ``dataset.json`` with the task, and return the name of each listed scan's label."""
    if not path.exists():
        return {}
    try:
        content = json.loads(path.read_bytes())
        found = content.get("labels") or {}
        if not all(map(str.isdecimal, found)):  # nnU-Net maps the names to the numbers
            if "ignore" in found or any(isinstance(one, list) for one in found.values()):
                raise InvalidRecords(
                    f'{path} has regions or an "ignore" label, which are not supported: '
                    'name each value under "labels" once, and use only scans that are fully labelled'
                )
            found = {number: name for name, number in found.items()}
        _compare_names(path, "labels", found, labels, first=1)  # the background may have any name
        for key in ("modality", "channel_names"):
            _compare_names(path, key, content.get(key), channels, first=0)
        pairs = [(one["image"], one["label"]) for one in content.get("training") or ()]
        return {_name_scan(image): _name_scan(label) for image, label in pairs}
    except InvalidRecords:
        raise
    except (OSError, ValueError, OverflowError, LookupError, AttributeError, TypeError) as error:
        raise InvalidRecords(
            f"{path} has neither the Decathlon's format nor nnU-Net's ({error!r}): correct or remove it"
        ) from error


def _compare_names(path: Path, key: str, found: Mapping[str, str] | None, names: Names, *, first: int) -> None:
    expected = {number: normalise_name(name) for number, name in enumerate(names) if number >= first}
    if found and expected != {int(one): normalise_name(name) for one, name in found.items() if int(one) >= first}:
        raise InvalidRecords(
            f'{path} has "{key}": {dict(found)}, but the task has {dict(enumerate(names))}: '
            "correct the task for all sites, or this site's files"
        )


def _name_scan(path: str) -> str:
    return NIFTI.sub("", re.split(r"[/\\]", path)[-1])
