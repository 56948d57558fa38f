"""Ordinary programs and scripted approvals of each release run unchanged. Each program asserts its own result."""

import os
import shutil
from pathlib import Path

import pytest
from release import CURRENT, RELEASES, each_release

PROGRAMS = Path(__file__).with_name("programs")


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
