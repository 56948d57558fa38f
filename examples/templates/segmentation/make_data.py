"""Draw synthetic scans of an organ with a lesion for four sites, in data/SITE/imagesTr and data/SITE/labelsTr."""

from pathlib import Path

import nibabel
import numpy as np

NUM_SCANS = {"north": 30, "south": 22, "east": 16, "west": 12}
SPACINGS = [(1.5, 1.5, 1.5), (-1.2, -1.2, 2.0), (1.0, 1.0, 2.5), (-1.4, 1.4, 1.4)]  # a negative one flips its axis
FIELD_OF_VIEW = np.array([42, 48, 42])  # in millimetres


def draw_scan(spacing, contrast, generator):
    """Return an image and its label."""
    shape = np.round(FIELD_OF_VIEW / np.abs(spacing)).astype(int)
    positions = (np.moveaxis(np.indices(shape), 0, -1) - shape / 2) * spacing - generator.uniform(-4, 4, 3)
    organ = np.linalg.norm(positions / generator.uniform(11, 16, 3), axis=-1) < 1
    lesion = np.linalg.norm(positions - generator.uniform(-4, 4, 3), axis=-1) < generator.uniform(5, 8)
    label = np.where(lesion, 2, organ).astype(np.uint8)
    image = np.array([100, 100 + contrast, 100 + 2 * contrast])[label] + generator.normal(0, 15, shape)
    return image.astype(np.int16), label


def write_site(folder, number, num_scans):
    generator, spacing = np.random.default_rng(number), SPACINGS[number]
    for scan in range(num_scans):
        volumes = draw_scan(spacing, 40 + 10 * number, generator)  # non-IID: each site has its own scanner
        for kind, volume in zip(("imagesTr", "labelsTr"), volumes, strict=True):
            (folder / kind).mkdir(parents=True, exist_ok=True)
            file = nibabel.Nifti1Image(volume, np.diag([*spacing, 1]))
            nibabel.save(file, folder / kind / f"{folder.name}_{scan:03d}.nii.gz")


if __name__ == "__main__":
    data = Path(__file__).parent / "data"
    if data.exists():
        raise SystemExit(f"{data} exists, and may hold real scans: move it away first")
    for number, (site, num_scans) in enumerate(NUM_SCANS.items()):
        write_site(data / site, number, num_scans)
