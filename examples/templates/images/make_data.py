"""Draw synthetic images of spots for four sites, in data/SITE/CLASS/PATIENT/."""

from pathlib import Path

import numpy as np
from PIL import Image, ImageDraw, ImageFilter

NUM_PATIENTS = {"north": 200, "south": 130, "east": 100, "west": 70}
CLASSES = ["elongated", "irregular", "round"]
SIZE = 96


def draw_spot(label, brightness, generator):
    angles = np.linspace(0, 2 * np.pi, 24, endpoint=False)
    radii = generator.uniform(0.2, 0.35) * SIZE * np.ones_like(angles)
    if label == "irregular":
        radii *= generator.uniform(0.5, 1.3, len(angles))
    height = 0.4 if label == "elongated" else 1
    centre = SIZE * generator.uniform(0.4, 0.6, 2)
    outline = centre + np.stack([radii * np.cos(angles), height * radii * np.sin(angles)], axis=1)
    image = Image.new("L", (SIZE, SIZE), brightness)
    ImageDraw.Draw(image).polygon(outline.flatten().tolist(), fill=int(generator.integers(20, 90)))
    image = image.rotate(generator.uniform(0, 180), fillcolor=brightness).filter(ImageFilter.GaussianBlur(1))
    return Image.fromarray(np.uint8(np.clip(np.asarray(image) + generator.normal(0, 6, (SIZE, SIZE)), 0, 255)))


def write_site(folder, number, num_patients):
    generator = np.random.default_rng(number)
    shares = np.ones(len(CLASSES))
    shares[number % len(CLASSES)] = 3  # non-IID: each site has a dominant class, and its own brightness
    for patient in range(num_patients):
        label = generator.choice(CLASSES, p=shares / shares.sum())
        own = folder / label / f"{folder.name}-{patient:04d}"
        own.mkdir(parents=True)
        for visit in range(generator.integers(1, 3)):
            draw_spot(label, 150 + 20 * number, generator).save(own / f"visit-{visit + 1}.png")


if __name__ == "__main__":
    data = Path(__file__).parent / "data"
    if data.exists():
        raise SystemExit(f"{data} exists, and may hold real images: move it away first")
    for number, (site, num_patients) in enumerate(NUM_PATIENTS.items()):
        write_site(data / site, number, num_patients)
