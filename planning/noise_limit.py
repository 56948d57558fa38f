"""Decide from public sizes whether DP-SGD's noise would drown a run's gradients. See docs/design/noise-limit.md."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Sequence

from ..algorithms.private_training.selection import select_private_training
from ..algorithms.tuning.algorithm import ROBUST_TRAINING_NOISE
from ..core.notice import Notice
from ..core.parameters import STATISTICS
from ..core.rounding import round_up
from ..models.layout import Layout, Role
from ..models.structure import find_structure
from ..plan import Plan

NOISE_LIMIT = 0.125  # the norm of a mean gradient that the noise must not hide, in clip norms
_SCALES = [2 ** (step / 16) for step in range(480)]  # of the sites' sizes
_FIXES = (
    'Train only a small part of a pretrained model, with requires_grad_(False) or privacy.layers = "head". Or add '
    'records. Or use secure aggregation alone, with privacy = "none" in the plan and max_epsilon = "none" in each '
    "site's policy. If a simulation shows that the model learns, set privacy.ignore_noise_limit = true."
)


def has_noise_limit(plan: Plan) -> bool:
    """Return whether a plan trains with DP-SGD. A tabular plan is checked with its statistics instead."""
    return plan.example_privacy is not None and plan.trains and STATISTICS not in plan.training.parameters


def measure_model(layout: Layout) -> float:
    """Return a model's effective dimension: the sum of √size over the tensors that must learn."""
    roots = {tensor.name: math.sqrt(tensor.size) for tensor in layout.of(Role.TRAINABLE)}
    if sum(tensor.size for tensor in layout.of(Role.FROZEN)) <= layout.num_trainable:  # no pretrained base
        return sum(roots.values())
    if (head := find_structure(layout).head) is not None:
        return roots[head.weight]
    return sum(root for name, root in roots.items() if "lora" not in name.lower()) or max(roots.values(), default=0)


def compare_noise(plan: Plan, dimension: float, site_sizes: Sequence[int]) -> float:
    """Return the norm of the shortest mean gradient that stands out from a run's noise, divided by the limit."""
    noise = select_private_training(plan).estimate_noise(site_sizes) * math.sqrt(dimension) / NOISE_LIMIT
    return noise if plan.aggregator.name == "mean" else ROBUST_TRAINING_NOISE * noise


def describe_needed_records(plan: Plan, dimension: float, site_sizes: Sequence[int]) -> str:
    """Say how many records bring a run within the limit, if all sites grow in proportion."""

    def passes(scale: float) -> bool:
        return compare_noise(plan, dimension, [round(scale * size) for size in site_sizes]) <= 1

    index = bisect_left(_SCALES, True, key=passes)
    if index == len(_SCALES):
        return "With these batches and steps, no number of records is enough: raise training.batch_size."
    needed = round_up(_SCALES[index] * sum(site_sizes))
    return f"This model and plan need at least {needed:,.0f} training records, or people, at all sites together."


def check_noise(plan: Plan, dimension: float, site_sizes: Sequence[int]) -> Notice | None:
    """Return a warning if a resolved plan exceeds the limit. A size of 0 is unknown, and rules nothing out."""
    if not has_noise_limit(plan) or not min(site_sizes, default=0):
        return None
    if compare_noise(plan, dimension, site_sizes) <= 1:
        return None
    text = (
        f"The noise would drown the gradients of about {sum(site_sizes):,} records. "
        f"{describe_needed_records(plan, dimension, site_sizes)}"
    )
    if not plan.ignores_noise_limit:
        text += f" With fewer, a run that would spend a privacy budget is refused. {_FIXES}"
    return Notice("noise_limit", text)
