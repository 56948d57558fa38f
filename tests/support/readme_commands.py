"""Run the commands in a project's README."""

import os
import re
import subprocess
import sys
from pathlib import Path


def run_readme(folder):
    """Run the README's ``sh`` blocks, and return the output of each."""
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    environment = {**os.environ, "PATH": path, "HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}
    outputs = []
    for block in re.findall(r"^```sh\n(.*?)^```", (folder / "README.md").read_text(), re.DOTALL | re.MULTILINE):
        script = f'foedus() {{ python -m foedus "$@"; }}\n{block}'
        ran = subprocess.run(["bash", "-ec", script], cwd=folder, env=environment, capture_output=True, text=True)
        assert ran.returncode == 0, ran.stdout + ran.stderr
        outputs.append(ran.stdout)
    return outputs
