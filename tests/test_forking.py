"""A program from the fork server behaves like one in a new interpreter."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from leaks import no_process_left
from release import CURRENT, LATEST, ROOT

SCRIPT = str(Path(__file__).with_name("support") / "run_code.py")
FORKED, NEW = [sys.executable, SCRIPT], [sys.executable, "--", SCRIPT]
IS_FORKED = "import sys; print('foedus' in sys.modules)"


@pytest.fixture(autouse=True)
def _needs_the_fork_server(pytestconfig):
    if sys.platform != "linux" or pytestconfig.getoption("no_fork"):
        pytest.skip("the fork server is off")


def run(command, code, **options):
    done = subprocess.run([*command, code], input="typed", capture_output=True, text=True, check=False, **options)
    return done.returncode, done.stdout, done.stderr.splitlines()[-1:]


@pytest.mark.parametrize(
    "code",
    [
        "print(input(), sys.argv, sys.path, os.getcwd(), os.environ['GIVEN'], os.getppid(), os.umask(0), __name__)",
        "import logging; print(logging.root.handlers, logging.root.level)",
        "sys.exit(3)",
        "sys.exit('why')",
        "raise ValueError('why')",
        "os.kill(os.getpid(), 9)",
        "import atexit, threading; atexit.register(print, 'last'); threading.Timer(0.01, print, ['thread']).start()",
    ],
    ids=["context", "logging", "status", "message", "exception", "signal", "shutdown"],
)
def test_output_and_status_match_a_new_interpreter(code, tmp_path):
    code, options = f"import os, sys; {code}", {"cwd": tmp_path, "env": os.environ | {"GIVEN": "ü=1"}}
    assert run(FORKED, code, **options) == run(NEW, code, **options)


def test_a_program_whose_imports_would_differ_is_not_forked(tmp_path):
    (tmp_path / "numpy.py").touch()
    assert run(FORKED, IS_FORKED)[1] == "True\n"
    assert run(NEW, IS_FORKED)[1] == "False\n"
    for changed in ({"PYTHONPATH": str(tmp_path)}, {"OMP_NUM_THREADS": "7"}):
        assert run(FORKED, IS_FORKED, env=os.environ | changed)[1] == "False\n"


def test_programs_are_still_forked_after_ray_has_set_its_debugger(monkeypatch):
    monkeypatch.setenv("PYTHONBREAKPOINT", "ray.util.rpdb._driver_set_trace")
    assert run(FORKED, IS_FORKED)[1] == "True\n"


@pytest.mark.slow
def test_a_release_is_forked_with_its_own_code_only():
    code = "import sys; print(*(module.__file__ for name, module in sys.modules.items() if name.startswith('foedus.')))"
    for version in (LATEST.export(), CURRENT):
        preloaded = version.python(SCRIPT, code).split()
        assert len(preloaded) > 100
        assert all(Path(path).is_relative_to(version.path or ROOT) for path in preloaded)


@pytest.mark.no_fork
def test_the_marker_turns_forking_off():
    assert run(FORKED, IS_FORKED)[1] == "False\n"


def test_programs_share_no_random_draws():
    draws = "[random.random(), numpy.random.rand(), torch.rand(1, dtype=float).item(), secrets.randbits(64)]"
    code = f"import numpy, random, secrets, torch; print({draws})"
    first, second = (json.loads(run(FORKED, code)[1]) for _ in range(2))
    assert set(first).isdisjoint(second)


def test_a_worker_is_forked_too_and_dies_with_its_supervisor():
    worker = [sys.executable, "-P", "-c", f"{IS_FORKED}; sys.stdout.flush(); import signal; signal.pause()"]
    code = f"from foedus.core.supervision.process_tree import *; tree = ProcessTree({worker}); signal.pause()"
    with no_process_left(), subprocess.Popen([*FORKED, code], stdout=subprocess.PIPE) as site:
        line, descendants = site.stdout.readline(), psutil.Process(site.pid).children(recursive=True)
        site.kill()
        assert site.stdout.read() == b""  # the end of the pipe, which the worker held open
    assert (line, site.returncode) == (b"True\n", -signal.SIGKILL)
    assert len(descendants) == 3  # its own fork server, the keeper and the worker
