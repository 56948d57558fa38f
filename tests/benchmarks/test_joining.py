"""The benchmark of joining a federation, on synthetic embeddings that need no download."""

import json
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch

SCRIPT = Path(__file__).resolve().parents[2] / "benchmarks" / "joining.py"


@pytest.mark.slow
def test_sites_that_lack_classes_gain_from_joining(tmp_path):
    generator, labels = torch.Generator().manual_seed(0), torch.arange(21).repeat(60)
    splits = {
        name: (torch.eye(21)[labels] + 0.1 * torch.randn(len(labels), 21, generator=generator), labels)
        for name in ("train", "validation", "test")
    }
    torch.save(splits, tmp_path / "diagnoses.pt")
    options = [
        "--cache",
        str(tmp_path),
        "--tasks=diagnoses",
        "--sites",
        "4",
        "--alpha",
        "0.1",
        "--seeds",
        "0",
        "--json",
    ]
    result = subprocess.run([sys.executable, str(SCRIPT), *options], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    (row,) = json.loads(result.stdout)["rows"]
    assert sum(row["sizes"]) == len(labels)
    alone_on_own_mix, alone = np.mean(row["alone"], axis=0)
    assert alone < 0.7 < np.min(row["federated"])
    assert alone_on_own_mix > np.mean(row["reference"]) - 0.02 > 0.9
    assert np.min(row["pooled"]) > 0.9
