"""Build the wheel of this checkout."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def build_wheel(folder: Path, **environment: str) -> Path:
    """The wheel, built from a copy so that nothing is left in the checkout."""
    source = folder / "source"
    ignore = shutil.ignore_patterns(".*", "*.egg-info", "__pycache__", "*.so", "tests", "benchmarks", "build", "dist")
    shutil.copytree(ROOT, source, ignore=ignore)
    out = folder / "dist"
    command = [sys.executable, "-m", "build", "--wheel", "--no-isolation", "--outdir", str(out), str(source)]
    built = subprocess.run(
        command, env=os.environ | environment, capture_output=True, text=True, timeout=240, check=False
    )
    assert built.returncode == 0, built.stdout + built.stderr
    (path,) = out.glob("*.whl")
    return path
