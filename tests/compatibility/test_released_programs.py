"""Ordinary programs and scripted approvals of each release run unchanged. Each program asserts its own result."""

import json
import os
import shutil
from pathlib import Path

import pytest
from release import CURRENT, RELEASES, each_release

PROGRAMS = Path(__file__).with_name("programs")
HABITS = sorted(str(path) for path in PROGRAMS.glob("0.5.0/habits/*.py") if path.name != "lab.py")


@each_release
def test_each_release_has_programs(release):
    assert any((PROGRAMS / release.name).glob("*.py"))


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", sorted(str(path.relative_to(PROGRAMS)) for path in PROGRAMS.glob("*/*.py")))
def test_a_released_program_runs(name, tmp_path):
    program = PROGRAMS / name
    version = RELEASES[program.parent.name].export() if os.environ.get("OWN_RELEASE") else CURRENT
    for path in (program, *PROGRAMS.glob("*.py")):
        shutil.copy(path, tmp_path)
    version.python(program.name, cwd=tmp_path)


@pytest.mark.middle
@pytest.mark.timeout(900)
def test_research_code_trains_and_logs_as_with_0_5():
    """Each program compares its model with DP-SGD in plain PyTorch. ``HABITS_RELEASE`` runs them on a release."""
    release = os.environ.get("HABITS_RELEASE", "0.5.0" if os.environ.get("OWN_RELEASE") else "")
    version = RELEASES[release].export() if release else CURRENT
    errors = json.loads(version.python(PROGRAMS.with_name("run_habits.py"), *HABITS))
    assert list(errors) == HABITS != []
    failures = [f"{Path(program).name}: {error}" for program, error in errors.items() if error]
    assert not failures, "\n".join(failures)
