"""Recognise the errors of code that was written for a CPU and runs on a GPU."""

from __future__ import annotations

import re

# Messages of PyTorch and TorchMetrics.
_MISMATCH = re.compile(
    r"same device|two devices|different devices|can't convert cuda|should be a 1D CPU int64 tensor"
    r"|(Input|weight) type \((torch\.cuda\.|CUDA)|device type for generator"
)

MISMATCH = "the task's code mixes tensors on the CPU and on the GPU"
MISMATCH_FIX = (
    "create tensors on the batch's device, as in weights.to(inputs.device), and call .cpu() before .numpy(); "
    'or stay on the CPU with device="cpu" in the task or devices = "cpu" in site.toml'
)


def is_device_mismatch(error: BaseException) -> bool:
    """Return whether an error reports a tensor on the wrong device."""
    return isinstance(error, RuntimeError | TypeError) and _MISMATCH.search(str(error)) is not None
