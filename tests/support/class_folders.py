"""A dataset with the attributes of torchvision's ``ImageFolder``, and a task for it."""

import foedus
import torch
from foedus.client_sdk.losses import ClassificationLoss

NAMES = ("atypical", "benign", "malignant")


class Folders(torch.utils.data.Dataset):
    """Examples of the classes ``held``, numbered by ``classes``. The largest feature gives the class in ``NAMES``."""

    targets_match_classes = True

    def __init__(self, classes, held=None, size=20, seed=0):
        self.classes = list(classes)
        self.class_to_idx = {name: index for index, name in enumerate(classes)}
        numbers = {name.strip().lower(): index for name, index in self.class_to_idx.items()}
        generator, self.rows = torch.Generator().manual_seed(seed), []
        for name in sorted(name.strip().lower() for name in held or classes):
            features = 0.2 * torch.randn(size, 3, generator=generator) + 2 * torch.eye(3)[NAMES.index(name)]
            self.rows += [(row, numbers[name]) for row in features]

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        return self.rows[index]


class VisionDataset(torch.utils.data.Dataset):
    __module__ = "torchvision.datasets.vision"

    def __getitem__(self, index):
        raise NotImplementedError


class ImageFolder(VisionDataset):
    """A stand-in for torchvision's class, without a declaration. Its files are the rows of ``Folders``."""

    __module__ = "torchvision.datasets.folder"

    def __init__(self, classes, target_transform=None):
        source = Folders(classes)
        self.root = "scans"
        self.classes = source.classes
        self.class_to_idx = source.class_to_idx
        self.target_transform = target_transform
        self.targets = [target for _, target in source.rows]
        self.samples = [(f"scans/{classes[target]}/{index}", target) for index, target in enumerate(self.targets)]
        self.files = {path: inputs for (path, _), (inputs, _) in zip(self.samples, source.rows, strict=True)}

    def __len__(self):
        return len(self.samples)

    def __getitem__(self, index):
        path, target = self.samples[index]
        return self.files[path], self.target_transform(target) if self.target_transform else target


def build_task(data, **options):
    fields = {
        "model": lambda: torch.nn.Linear(3, 3),
        "loss": ClassificationLoss(),
        "test_data": data,
        "person": False,
        "metrics": foedus.PooledMetrics("multiclass", 3),
    }
    return foedus.TorchTask(name="toy", train_data=data, **fields | options)


def task_for(classes, seed=0):
    """Return the task of a site whose folders are the comma-separated ``classes``."""
    own = classes.split(",")
    return build_task(lambda: Folders(own, size=60, seed=seed), test_data=lambda: Folders(own, seed=seed + 100))
