"""Adjustments for the quantised layers of bitsandbytes."""

from __future__ import annotations

from torch import nn


def disable_repacking(module: nn.Module) -> None:
    """Keep 4-bit layers from rewriting their weights, as they do in evaluation mode on CPUs with AVX512-BF16.

    The repacked weights have rounded scales, and DP-SGD refuses a forward pass that changes the base.
    """
    for layer in module.modules():
        if "support_avx512bf16_for_cpu" in vars(layer):
            vars(layer)["support_avx512bf16_for_cpu"] = False
