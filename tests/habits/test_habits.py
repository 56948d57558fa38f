"""Research code with common habits, such as hooks and logging, trains correctly with DP-SGD."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

HERE = Path(__file__).parent
PROGRAMS = sorted(str(path) for path in HERE.glob("programs/*.py") if path.name != "lab.py")


@pytest.mark.middle
@pytest.mark.timeout(900)
def test_research_code_trains_and_logs():
    """Each program compares its model with DP-SGD in plain PyTorch."""
    path = os.pathsep.join(filter(None, (str(HERE.with_name("support")), os.environ.get("PYTHONPATH"))))
    environment = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": path}
    errors = json.loads(subprocess.check_output([sys.executable, HERE / "run_habits.py", *PROGRAMS], env=environment))
    assert list(errors) == PROGRAMS != []
    failures = [f"{Path(program).name}: {error}" for program, error in errors.items() if error]
    assert not failures, "\n".join(failures)
