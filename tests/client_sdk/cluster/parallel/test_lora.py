"""LoRA in every parallel layout: only the adapters of a frozen model are trained and returned.

``test_parity.py`` tests weight parity.
"""

from __future__ import annotations

from pathlib import Path

import pytest
from cluster_launching import launch
from cluster_lora_cases import handed_over
from cluster_models import ADAPTED, LAYERS
from foedus.client_sdk.config.cluster import ParallelLayout

L = ParallelLayout


@pytest.mark.slow
def test_adapters_alone_are_trained_and_handed_back(tmp_path: Path) -> None:
    first, _ = launch(handed_over, 2, tmp_path, [L(dp=2), L(dp=2, shard=True), L(tp=2), L(pp=2)])
    for handed in first:
        assert len(handed.names) == LAYERS * len(ADAPTED) * 2
        assert all(name.startswith("base_model.model.layers.") and "lora_" in name for name in handed.names)
        assert handed.moved == len(handed.names)
        assert handed.frozen
