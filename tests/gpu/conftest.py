"""Fixtures of the GPU tests.

``TEST_DEVICE`` selects the device: "emulated" (default), "cuda" for real GPUs, or "cpu" to find out whether a failure
depends on the device.
"""

import fcntl
import hashlib
import json
import os
import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest
import torch

HERE = Path(__file__).parent
BUILD = HERE.parents[1] / "build" / "emulated-gpu"
DEVICE = os.environ.get("TEST_DEVICE", "emulated")


def build_emulator():
    """Compile the emulated GPU once for each version of its source and of torch, and return the library's path."""
    source, root = HERE / "emulator" / "device.cpp", Path(torch.__file__).parent
    digest = hashlib.sha256(source.read_bytes() + f"{torch.__version__} {root}".encode()).hexdigest()
    library, partial = BUILD / f"{digest[:16]}.so", BUILD / "partial.so"
    BUILD.mkdir(parents=True, exist_ok=True)
    with (BUILD / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not library.exists():
            compiling = ["g++", "-std=c++20", "-O0", "-shared", "-fPIC", f"-I{root}/include", source, "-o", partial]
            subprocess.run([*compiling, f"-L{root}/lib", f"-Wl,-rpath,{root}/lib", "-lc10", "-ltorch_cpu"], check=True)
            partial.replace(library)
    return library


class Worker:
    """Client of ``gpu_worker.py``. The process is shared between tests, and replaced after a crash or a timeout."""

    def __init__(self, environment):
        self.environment, self.process = environment, None

    def require_gpus(self, count):
        if DEVICE == "cuda" and torch.cuda.device_count() < count:
            pytest.skip(f"needs {count} GPUs; this machine has {torch.cuda.device_count()}")

    def require_emulator(self):
        if DEVICE != "emulated":
            pytest.skip("needs the emulated GPU's counters")

    def call(self, function, **arguments):
        if self.process is None:
            command = [sys.executable, HERE / "gpu_worker.py", "cpu" if DEVICE == "cpu" else "cuda"]
            self.process = subprocess.Popen(
                command, env=self.environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
            )
        try:
            print(json.dumps([function, arguments]), file=self.process.stdin, flush=True)
            line = self.process.stdout.readline()
            assert line, f"the worker exited with status {self.process.wait()}"
        except BaseException:
            self.close()
            raise
        answer = json.loads(line)
        if "error" in answer:
            if "device-side assert" in answer["error"]:  # the process cannot use its device again
                self.close()
            pytest.fail(answer["error"], pytrace=False)
        return answer["value"]

    def close(self):
        process, self.process = self.process, None
        if process is not None:
            with suppress(BrokenPipeError), process:
                process.kill()


@pytest.fixture(scope="session")
def worker():
    support = HERE.parent / "support"
    paths, environment = [HERE, support, support / "cluster"], dict(os.environ)
    if DEVICE == "emulated":
        if torch.version.cuda or torch.version.hip or not shutil.which("g++"):
            pytest.skip("the emulated GPU needs g++ and a CPU build of torch")
        paths.insert(0, HERE / "emulator")
        environment["EMULATED_GPU_LIBRARY"] = str(build_emulator())
    elif DEVICE == "cuda" and not torch.cuda.is_available():
        pytest.exit(f"torch {torch.__version__} finds no CUDA GPU; `make test-slow ARGS=tests/gpu` emulates one", 1)
    elif DEVICE not in ("cuda", "cpu"):
        pytest.exit(f"TEST_DEVICE is {DEVICE!r}; use emulated, cuda or cpu", 1)
    environment["PYTHONPATH"] = os.pathsep.join(map(str, filter(None, [*paths, os.environ.get("PYTHONPATH")])))
    started = Worker(environment)
    yield started
    started.close()
