"""The Makefile sets up what it needs and names what is missing; CI fails when any step does."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import tomllib
from pathlib import Path

import foedus
import pytest
from everything import STEPS

ROOT = Path(__file__).resolve().parents[1]


def script(path: Path, body: str) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{body}\n")
    path.chmod(0o755)
    return path


def run(folder: Path, *command: str, **environment: str) -> subprocess.CompletedProcess[str]:
    settings = ("MAKE", "ARGS", "BASE", "SHARD", "MINUTES", "RESUME", "REQUIRE_", "SEED")
    settings += ("ATTACK", "AGGREGATOR", "PRIVACY", "COORDINATOR", "CLUSTER")
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(settings)}
    return subprocess.run(
        command, cwd=folder, env=inherited | environment, capture_output=True, text=True, timeout=60, check=False
    )


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """The Makefile beside fakes of everything that it calls, which write down how they were called."""
    for name in ("Makefile", "pyproject.toml", "constraints.txt"):
        shutil.copy(ROOT / name, tmp_path / name)
    fake = script(tmp_path / "fake", 'echo "$(basename "$0") $* DEMO_JSON=$DEMO_JSON" >> calls')
    make_venv = f'mkdir -p "$3/bin"; for tool in python pip pytest foedus; do cp "{fake}" "$3/bin/$tool"; done'
    machine = 'case "$2" in *machine*) echo "${FAKE_MACHINE:-arm64}"; esac'
    script(tmp_path / "python", f'[ "$1 $2" = "-m venv" ] || {{ {machine}; exit 0; }}; {make_venv}')
    return tmp_path


def calls(checkout: Path) -> list[str]:
    path = checkout / "calls"
    return [line.rpartition(" DEMO_JSON=")[0] for line in path.read_text().splitlines()] if path.exists() else []


def test_demo_makes_the_environment_once(checkout: Path) -> None:
    install = "pip install --quiet --disable-pip-version-check -c constraints.txt -e .[server,torch,dashboard]"
    for expected in ([install, "foedus demo hospitals"], [install, *["foedus demo hospitals"] * 2]):
        made = run(checkout, "make", "PYTHON=./python", "demo")
        assert made.returncode == 0, made.stderr
        assert calls(checkout) == expected
    os.utime(checkout / "constraints.txt", (4e9, 4e9))
    run(checkout, "make", "PYTHON=./python", "demo")
    assert calls(checkout)[-2:] == [install, "foedus demo hospitals"]


@pytest.mark.parametrize(
    ("variables", "demo"),
    [
        ("ATTACK=ipm", "heart"),
        ("AGGREGATOR=median", "heart"),
        ("PRIVACY=0", "heart"),
        ("COORDINATOR=gossip", "heart"),
        ("CLUSTER=1 PRIVACY=1", "shakespeare"),
    ],
)
def test_variables_select_the_demo(checkout: Path, variables: str, demo: str) -> None:
    run(checkout, "make", "PYTHON=./python", "demo", *variables.split())
    assert calls(checkout)[-1] == f"foedus demo {demo}"


@pytest.mark.parametrize("argument", [True, False])
def test_demo_passes_the_json_path_on(checkout: Path, argument: bool) -> None:
    if argument:
        run(checkout, "make", "PYTHON=./python", "demo", "DEMO_JSON=out.json")
    else:
        run(checkout, "make", "PYTHON=./python", "demo", DEMO_JSON="out.json")
    assert (checkout / "calls").read_text().splitlines()[-1] == "foedus demo hospitals DEMO_JSON=out.json"


def test_test_passes_arguments_on(checkout: Path) -> None:
    made = run(checkout, "make", "PYTHON=./python", "test", "ARGS=-k layout")
    assert made.returncode == 0, made.stderr
    assert calls(checkout)[0].endswith("-e .[test]")
    assert calls(checkout)[-1].startswith("pytest ")
    assert calls(checkout)[-1].endswith(" -k layout")


@pytest.mark.parametrize("target", ["demo", "test", "test-middle", "test-changed", "test-slow"])
def test_a_target_runs_only_python_and_the_programs_of_its_environment(checkout: Path, target: str) -> None:
    made = run(checkout, "make", "PYTHON=./python", target)
    assert made.returncode == 0, made.stderr
    programs = {next(word for word in line.split() if "=" not in word) for line in made.stdout.splitlines()}
    assert programs - {".venv/bin/foedus", ".venv/bin/pytest"} == {"./python", ".venv/bin/pip"}


def test_test_gpu_selects_real_gpus(checkout: Path) -> None:
    command = run(checkout, "make", "-n", "test-gpu").stdout.splitlines()[-1].split()
    assert command[0] == "TEST_DEVICE=cuda"
    assert command[-2:] == [".venv/bin/pytest", "tests/gpu"]


def test_only_test_all_installs_and_requires_slurm(checkout: Path) -> None:
    script(checkout / "benchmarks" / "constraints.txt", "")
    plans = {target: run(checkout, "make", "-n", target).stdout for target in ("test", "test-slow", "test-all")}
    assert all(plans.values())
    assert [target for target, plan in plans.items() if "slurm" in plan.lower()] == ["test-all"]
    assert plans["test-all"].index("install_slurm.sh") < plans["test-all"].index("REQUIRE_SLURM=1")


def test_every_step_of_test_all_is_a_target_and_sweeps_follow_the_seed(checkout: Path) -> None:
    phony = re.search(r"^\.PHONY:(.*)", (ROOT / "Makefile").read_text(), re.MULTILINE)[1].split()
    assert set(STEPS) <= set(phony)
    assert f"--sample={foedus.__version__}'" in run(checkout, "make", "-n", "test-tiers").stdout
    assert "--sample" not in run(checkout, "make", "-n", "test-slow").stdout
    assert run(checkout, "make", "PYTHON=./python", "test").returncode == 0
    for name in ("services", "slurm", "browsers"):
        script(checkout / "tests" / "support" / f"install_{name}.sh", "")
    assert run(checkout, "make", "test-all", "SEED=7", "RESUME=abc", "ARGS=-k 'a or b'").returncode == 0
    assert calls(checkout)[-1] == "python tests/support/everything.py --seed=7 --resume=abc -- -k 'a or b'"


def test_the_floors_that_are_tested_are_those_that_are_declared() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    [extras] = re.findall(r"floors\.txt.*\n.*-e '\.\[(.*)\]'", (ROOT / "Makefile").read_text())
    groups = [project["optional-dependencies"][extra] for extra in (*extras.split(","), "torch")]
    requirements = " ".join(line for group in (project["dependencies"], *groups) for line in group)
    declared = re.findall(r"([\w-]+)>=([\d.]+)", requirements)
    pins = dict(line.split("==") for line in (ROOT / "tests/floors.txt").read_text().splitlines() if line[0] != "#")
    assert [name for name, floor in declared if not f"{pins[name]}.".startswith(f"{floor}.")] == []


def test_an_old_python_is_named(checkout: Path) -> None:
    script(checkout / "python", 'case "$1" in -V) echo Python 3.9.1;; *) exit 1;; esac')
    made = run(checkout, "make", "PYTHON=./python", "demo")
    assert made.returncode == 2
    assert (
        'foedus needs Python 3.11 or newer; "./python" is Python 3.9.1: name a newer one with PYTHON=…' in made.stderr
    )


def test_windows_is_refused_before_anything_is_installed(checkout: Path) -> None:
    made = run(checkout, "make", "PYTHON=./python", "demo", OS="Windows_NT")
    assert (made.returncode, calls(checkout)) == (2, [])
    assert "install WSL 2" in made.stderr


@pytest.mark.parametrize(
    ("version", "machine", "supported"),
    [("14.0", "arm64", True), ("26.1", "arm64", True), ("13.7.8", "arm64", False), ("15.6", "x86_64", False)],
)
def test_a_mac_without_pytorch_wheels_is_refused(checkout: Path, version: str, machine: str, supported: bool) -> None:
    script(checkout / "mac" / "uname", "echo Darwin")
    script(checkout / "mac" / "sw_vers", f"echo {version}")
    path = f"{checkout / 'mac'}:{os.environ['PATH']}"
    made = run(checkout, "make", "PYTHON=./python", "demo", PATH=path, FAKE_MACHINE=machine)
    assert (made.returncode == 0) == supported
    assert (checkout / ".venv").exists() == supported
    assert (f"this is macOS {version} with an {machine} Python" in made.stderr) != supported


def test_a_missing_python_is_named(checkout: Path) -> None:
    made = run(checkout, "make", "PYTHON=no-such-python", "demo")
    assert made.returncode == 2
    assert 'foedus needs Python 3.11 or newer and found no "no-such-python"' in made.stderr


@pytest.fixture
def ci(checkout: Path):
    """Run the real CI script and Makefile; fake tools fail where their command line contains the given text."""
    if run(checkout, "make", "--output-sync", "help").returncode:
        pytest.skip("CI needs GNU Make 4, and macOS has 3.81")
    shutil.copytree(ROOT / ".ci", checkout / ".ci")
    tool = (
        'line="$(basename "$0") $*${REQUIRE_BROWSERS:+ browser-required}${REQUIRE_SERVICES:+ services-required}"; '
        'echo "$line DEMO_JSON=" >> calls; echo .; '
        'case "$line" in *"$FAIL"*) exit 1; esac'
    )
    for name in ("python", "pip", "pytest", "ruff", "mypy", "lint-imports"):
        script(checkout / ".venv" / "bin" / name, tool)
    script(checkout / "protos" / "check.sh", tool)
    for name in ("browsers", "services"):
        script(checkout / "tests" / "support" / f"install_{name}.sh", tool)
    return lambda fail, **environment: run(checkout, ".ci/run", FAIL=fail, **environment)


def test_ci_runs_the_quick_tier_before_it_installs_more_and_then_a_part_of_the_others(checkout: Path, ci) -> None:
    ran = ci("nothing")
    assert ran.returncode == 0, ran.stderr
    assert "== all passed" in ran.stdout
    lean, quick, full, middle, slow = (set(call.split()) for call in calls(checkout) if re.match("pytest|pip", call))
    assert ".[test]" in lean
    assert "--tier=quick" in quick
    assert ".[dev]" in full
    further = {"--changed=recent", "--minutes=4", "browser-required", "services-required"}
    assert {"--tier=middle", "--guards", *further} <= middle
    assert {"--tier=slow", f"--sample={foedus.__version__}", *further} <= slow


def test_ci_takes_the_base_commit_from_the_environment(checkout: Path, ci) -> None:
    assert ci("nothing", BASE="abc123").returncode == 0
    assert "--changed=abc123" in calls(checkout)[-1].split()


@pytest.mark.parametrize(
    "fail",
    [".[test]", "--tier=quick", ".[dev]", "mypy", "install_services", "install_browsers", "--guards", "--tier=slow"],
)
def test_ci_stops_at_a_failed_install_check_or_test(checkout: Path, ci, fail: str) -> None:
    ran = ci(fail)
    assert ran.returncode == 2
    assert "all passed" not in ran.stdout
    assert any(fail in call for call in calls(checkout))
    assert any("--tier=slow" in call for call in calls(checkout)) == (fail == "--tier=slow")
