"""Reject a CTC target that is out of range. PyTorch's kernel would read the memory of other examples with it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch.nn import functional

CTC_LOSSES = frozenset({functional.ctc_loss, torch.ctc_loss})
_ARGUMENTS = ("log_probs", "targets", "input_lengths", "target_lengths")


def check_ctc_targets(args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
    """Raise IndexError unless all targets of a call are classes. Padding may have any value."""
    named = {**dict(zip(_ARGUMENTS, args, strict=False)), **kwargs}
    targets, num_classes = named["targets"], named["log_probs"].shape[-1]
    lengths_N1 = torch.as_tensor(named["target_lengths"], device=targets.device).reshape(-1, 1)
    is_used = torch.arange(targets.shape[-1], device=targets.device) < (
        lengths_N1 if targets.dim() == 2 else lengths_N1.sum()
    )
    if (is_used & ((targets < 0) | (targets >= num_classes))).any():
        raise IndexError(f"a target of ctc_loss is not one of the {num_classes} classes")
