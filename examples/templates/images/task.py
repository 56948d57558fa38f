"""The task that each site runs: a pretrained network with a new head, and the site's images."""

from pathlib import Path

import numpy as np
import timm
from foedus import PooledMetrics, TorchTask, split_records
from PIL import Image, ImageOps
from torch import nn
from torchvision import datasets, transforms

MODEL = "resnet18.a1_in1k"  # a name that timm knows; its weights come from the Hugging Face Hub
LABELS = ["elongated", "irregular", "round"]  # the class folders, in the same order at every site
PIXELS = 224  # a transformer needs the size that it was trained on
SETTINGS = timm.get_pretrained_cfg(MODEL)  # the normalisation that these weights expect

# Random augmentation works too, but the frozen layers must then run in every step instead of once per image.
TRANSFORM = transforms.Compose(
    [
        transforms.Resize((PIXELS, PIXELS)),
        transforms.ToTensor(),
        transforms.Normalize(SETTINGS.mean, SETTINGS.std),
    ]
)


class PatientImages(datasets.ImageFolder):
    """The images in ROOT/CLASS/PATIENT/. A site need not have every class."""

    def __init__(self, root):
        super().__init__(root, TRANSFORM, loader=read_image, is_valid_file=is_image, allow_empty=True)
        if not self.samples:
            raise ValueError(f"{root} has no images: put them in CLASS/PATIENT/, as PNG, JPEG, TIFF or BMP files")
        self.patient_id = [find_patient(Path(path).relative_to(self.root)) for path, _ in self.samples]

    def find_classes(self, directory):
        for folder in Path(directory).iterdir():
            if folder.is_dir() and folder.name not in LABELS and not folder.name.startswith((".", "__MACOSX")):
                raise ValueError(f"the folder {folder.name!r} is none of {LABELS}: rename it, or add it to LABELS")
        return LABELS, {name: number for number, name in enumerate(LABELS)}


def is_image(path):
    file = Path(path)
    is_hidden = file.name.startswith(".") or file.parent.name.startswith(".")
    return file.suffix.lower() in datasets.folder.IMG_EXTENSIONS and not is_hidden


def find_patient(path):
    """Return the patient of an image, given its path below the root. Change this if your file names hold the ID."""
    if len(path.parts) < 3:
        raise ValueError(f"an image in {path.parts[0]!r} has no patient: move it to CLASS/PATIENT/, or edit task.py")
    return path.parts[1]


def read_image(path):
    with Image.open(path) as file:
        image = ImageOps.exif_transpose(file)
    if image.mode.startswith(("I", "F")):  # convert() would clip 16-bit values to white, so use each image's own range
        values = np.asarray(image, np.float32)
        image = Image.fromarray(np.uint8(255 * (values - values.min()) / (np.ptp(values) or 1)))
    return image.convert("RGB")


def load_data(root, split):
    """Return the "train" or "test" images. All images of a patient are in one set, also when others come and go."""
    train, test = split_records(PatientImages(root), [0.8, 0.2], key="patient_id")
    return train if split == "train" else test


def build_model():
    model = timm.create_model(MODEL, pretrained=True, num_classes=len(LABELS))
    model.requires_grad_(False)  # with few patients, the noise of DP-SGD would ruin the pretrained layers
    heads = model.get_classifier()
    for head in heads if isinstance(heads, tuple) else [heads]:  # a distilled model has two
        head.requires_grad_(True)
    return model


def compute_loss(model, batch):
    """Return the mean loss of a batch."""
    images, labels = batch
    return nn.functional.cross_entropy(model(images), labels)


def make_task(data=None):
    """Create the task of the site with the folder ``data``. It is read on first use, so the researcher needs none."""
    return TorchTask(
        name="{{name}}",
        model=build_model,
        loss=compute_loss,
        metrics=PooledMetrics("multiclass", len(LABELS)),
        labels=LABELS,
        person="patient_id",  # ε protects a patient, however many images they have
        train_data=lambda: load_data(data, "train"),
        test_data=lambda: load_data(data, "test"),
    )
