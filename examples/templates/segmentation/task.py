"""The task that each site runs: a 3D U-Net, and the site's scans."""

from foedus import segmentation_task
from monai import transforms
from monai.losses import DiceCELoss
from monai.networks.nets import UNet

LABELS = ["background", "organ", "lesion"]  # the values 0, 1 and 2 in labelsTr
CHANNELS = ["MRI"]  # a 4D image has several, such as ["T2", "ADC"]
SPACING = (1.5, 1.5, 1.5)  # in millimetres; every scan is resampled to it
PATCH_SIZE = (24, 32, 24)  # in resampled voxels, and multiples of 4; it should hold a structure and its surroundings

# For CT, use a fixed window instead, such as transforms.ScaleIntensityRange(-175, 250, 0, 1, clip=True).
NORMALIZE = transforms.NormalizeIntensity(channel_wise=True)
AUGMENT = [transforms.RandShiftIntensityd("image", offsets=0.1, prob=0.5)]  # flips would swap left and right


def find_patient(scan):
    """Return the patient of a scan, given its file's name without the suffix. Change this if patients have several."""
    return scan


def build_model():
    """Return a network that is small enough for a CPU. Whole organs need more channels, more levels and a GPU."""
    return UNet(3, len(CHANNELS), len(LABELS), channels=(8, 16, 32), strides=(2, 2), num_res_units=1, norm="instance")


def make_task(data=None):
    """Create the task of the site with the folder ``data``. It is read on first use, so the researcher needs none."""
    return segmentation_task(
        "{{name}}",
        data,
        model=build_model,
        criterion=DiceCELoss(to_onehot_y=True, softmax=True),
        labels=LABELS,
        channels=CHANNELS,
        spacing=SPACING,
        patch_size=PATCH_SIZE,
        normalize=NORMALIZE,
        augment=AUGMENT,
        patient=find_patient,
    )
