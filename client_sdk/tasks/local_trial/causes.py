"""Guess why a plan has lost most of the gain. A guess decides nothing, so it needs no proof."""

from __future__ import annotations

from contextlib import suppress

from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm

from ....algorithms.tuning.run_structure import tunes_steps
from ....plan import Plan
from ...dpsgd.checks.synthetic import describe_schema
from .limit import OutOfTime
from .reference import Reference
from .scoring import FEWEST_BATCHES, Scorer

_PADDING = (
    "the model reads the padding of a batch, which DP-SGD does not train on. Mask the padding, read a recurrent layer "
    "at each sequence's own last step, or pad to a fixed length in the dataset"
)
_NO_MEAN = (
    "the loss is no mean over examples, and DP-SGD computes it for each example alone. Drop any root, divide weighted "
    "losses by the batch size, and balance classes with public class weights"
)
_BATCH_NORM = "DP-SGD does not update the statistics of BatchNorm. Use GroupNorm, or pretrained weights"
_STATE = (
    "evaluation needs state that training passes write, and DP-SGD discards those writes. Predict with the trained "
    "weights instead of their moving average, use GroupNorm instead of your own running statistics, and use PyTorch's "
    "spectral_norm"
)
_STATED = "the plan's own settings do not suit DP-SGD. Remove [training] and privacy.clip_norm"
_NO_BIAS = "the last layer has no bias, so clipping shifts its predictions. Give it one"
_TARGETS = "the targets are far from the model's initial outputs. Scale them by a public constant to a deviation of 1"
_OTHER = (
    "the model learns too slowly from clipped gradients. Scale the inputs to about 1, use a smaller or pretrained "
    "network, and leave the number of rounds to foedus"
)
_FAR = 10  # the ratio of the initial loss to a constant's


def name_cause(plan: Plan, module: nn.Module, scorer: Scorer, reference: Reference) -> str:
    """Return the likely cause and its fix, given the privately trained module."""
    with suppress(Exception, OutOfTime):  # the loss may need a batch
        singles = scorer.split()
        difference = scorer.score(module)[:FEWEST_BATCHES].mean() - singles.score(module).mean()
        if abs(difference) > reference.gain / 4:
            return _PADDING if len(set(map(describe_schema, singles.batches))) > 1 else _NO_MEAN
    if reference.writes_state:
        return _BATCH_NORM if any(isinstance(layer, _BatchNorm) for layer in module.modules()) else _STATE
    if not tunes_steps(plan):
        return _STATED
    with suppress(OutOfTime):
        if (last := scorer.find_last_layer(module)) and getattr(last[0], "bias", True) is None:
            return _NO_BIAS
    return _TARGETS if reference.initial > _FAR * reference.constant_M.mean() > 0 else _OTHER
