"""Static checks of the container image definition and the Compose files. No container engine is needed."""

from __future__ import annotations

import re
import subprocess
import tomllib
from pathlib import Path
from typing import Any

import pytest
import yaml

ROOT = Path(__file__).resolve().parents[2]
DEPLOY = ROOT / "deploy"
STATE = "/var/lib/foedus"


def instructions() -> list[tuple[str, str]]:
    text = re.sub(r"^\s*#.*\n", "", (DEPLOY / "Dockerfile").read_text(), flags=re.M).replace("\\\n", " ")
    return [(name, rest.strip()) for name, _, rest in (line.partition(" ") for line in text.splitlines() if line)]


def given(name: str) -> list[str]:
    return [rest for instruction, rest in instructions() if instruction == name]


def test_only_known_instructions() -> None:
    known = {
        "ARG",
        "FROM",
        "ENV",
        "RUN",
        "WORKDIR",
        "COPY",
        "USER",
        "VOLUME",
        "EXPOSE",
        "STOPSIGNAL",
        "ENTRYPOINT",
        "CMD",
    }
    assert {name for name, _ in instructions()} <= known


def test_it_runs_as_nobody_in_particular() -> None:
    names = [name for name, _ in instructions()]
    assert given("USER") == ["10001:10001"]
    last_stage = len(names) - 1 - names[::-1].index("FROM")
    assert names.index("USER") > last_stage
    assert "RUN" not in names[names.index("USER") :]
    assert f"install --directory --mode=0700 --owner=10001 --group=10001 {STATE}" in given("RUN")[-1]


def test_its_base_is_a_version_and_every_stage_uses_it() -> None:
    assert given("FROM") == ["${BASE} AS build", "${BASE}"]
    base = next(rest for rest in given("ARG") if rest.startswith("BASE="))
    assert re.fullmatch(r"BASE=python:3\.\d+-slim-\w+", base), "a patch version would miss security updates"


def test_the_default_extras_cover_every_kind_of_task_and_service() -> None:
    known = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    extras = set(next(rest for rest in given("ARG") if rest.startswith("EXTRAS=")).removeprefix("EXTRAS=").split(","))
    assert {"server", "postgres", "s3", "torch", "cluster", "huggingface", "sklearn", "tables"} <= extras <= set(known)


def test_it_installs_pinned_versions_and_carries_no_secret() -> None:
    installs = [rest for rest in given("RUN") if "pip install" in rest]
    assert installs
    assert all("-c constraints.txt" in rest for rest in installs)
    text = (DEPLOY / "Dockerfile").read_text().lower()
    assert not re.search(r"password|secret|token|\.key|\.pem|://\S+@", text)
    assert all(not rest.startswith(("http", "git")) for rest in given("COPY"))


def test_pip_gets_the_task_packages_of_the_guide() -> None:
    [packages] = re.findall(r'--build-arg TASK_PACKAGES="(.+)"', (DEPLOY / "containers.md").read_text())
    [install] = [rest for rest in given("RUN") if "pip install" in rest]
    assert instructions().index(("ARG", 'TASK_PACKAGES=""')) == instructions().index(("RUN", install)) - 1
    command = ["/bin/sh", "-c", install.replace("/opt/foedus/bin/pip", "printf '%s\\n'")]
    for value in ("", packages, "nibabel>=5"):
        printed = subprocess.check_output(command, env={"EXTRAS": "torch", "TASK_PACKAGES": value}, text=True)
        assert printed.splitlines() == ["install", "-c", "constraints.txt", ".[torch]", *value.split()]


def test_the_context_holds_what_the_wheel_needs_and_nothing_else() -> None:
    lines = (DEPLOY / "Dockerfile.dockerignore").read_text().split()
    assert lines[0] == "*", "everything is left out but what is named"
    allowed = {line.removeprefix("!") for line in lines if line.startswith("!")}
    packages = {path.parent.name for path in ROOT.glob("*/__init__.py")}
    assert packages <= allowed
    assert {"*.py", "py.typed", "pyproject.toml", "constraints.txt", "README.md", "LICENSE"} <= allowed
    assert allowed & {"tests", ".git", ".venv", ".typings"} == set()


@pytest.fixture(scope="module")
def compose() -> dict[str, Any]:
    return yaml.safe_load((DEPLOY / "compose.yaml").read_text())


@pytest.fixture(scope="module")
def services(compose: dict[str, Any]) -> dict[str, Any]:
    """The trial's services by name, and those of the server and the hospital by file."""
    found = dict(compose["services"])
    for name in ("compose.server.yaml", "compose.site.yaml"):
        [found[name]] = yaml.safe_load((DEPLOY / name).read_text())["services"].values()
    return found


def test_the_trial_keeps_its_released_services_and_volumes(compose: dict[str, Any]) -> None:
    assert compose["name"] == "foedus"
    default = {name: service["volumes"] for name, service in compose["services"].items() if "profiles" not in service}
    assert default == {name: [f"{name}:{STATE}"] for name in ("server", "site-1", "site-2", "site-3")}
    assert compose["volumes"] == {name: {} for name in compose["services"]}


def test_services_outlast_a_reboot_and_rotate_their_logs(services: dict[str, Any]) -> None:
    for name, service in services.items():
        assert service["restart"] == ("no" if name == "operator" else "unless-stopped"), name
        assert {"max-size", "max-file"} <= service["logging"]["options"].keys(), name


@pytest.mark.parametrize("late", ["tasks", "data", "models"])
def test_a_hospital_waits_for_each_folder(services: dict[str, Any], tmp_path: Path, late: str) -> None:
    for name in {"tasks", "data", "models"} - {late}:
        (tmp_path / name).symlink_to("/dev/null")
    (tmp_path / late).mkdir()
    shell, option, script, program = services["compose.site.yaml"]["entrypoint"]
    script = script.replace("$$", "$").replace("/srv/", "").replace("exec foedus", "printf '%s;'")
    command = [shell, option, script, program, "site", "two words"]
    waiting = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (waiting.returncode, waiting.stdout) == (1, "")
    assert f"{late} is empty" in waiting.stderr
    (tmp_path / late / ".hidden").touch()
    assert subprocess.check_output(command, cwd=tmp_path, text=True) == "site;two words;"


def test_every_container_is_confined(services: dict[str, Any]) -> None:
    for name, service in services.items():
        assert service["read_only"] is True, name
        assert service["cap_drop"] == ["ALL"], name
        assert service["security_opt"] == ["no-new-privileges:true"], name
        assert service["tmpfs"] == ["/tmp"], name
        assert "mem_limit" in service, name
        assert "privileged" not in service, name
        paths = [value for value in service.get("environment", {}).values() if value]
        assert all(path.startswith("/") for path in paths), f"{name} must hold no secret"
        assert not service["image"].endswith(":latest"), name
        assert ":" in service["image"], name


def test_sites_have_room_for_data_workers(compose: dict[str, Any]) -> None:
    for name in ("site-1", "site-2", "site-3", "site-4"):
        assert compose["services"][name]["shm_size"].endswith("g")
        assert compose["services"][name]["pids_limit"] >= 4096


def test_nothing_is_open_to_the_outside(compose: dict[str, Any]) -> None:
    assert all("ports" not in service for service in compose["services"].values())


def test_sites_wait_until_the_server_is_ready(compose: dict[str, Any]) -> None:
    probe = compose["services"]["server"]["healthcheck"]["test"]
    assert probe[:3] == ["CMD", "python", "-c"]
    assert "http://127.0.0.1:8444/readyz" in probe[3]
    compile(probe[3], "healthcheck", "exec")
    for name in ("site-1", "site-2", "site-3", "site-4"):
        assert compose["services"][name]["depends_on"] == {"server": {"condition": "service_healthy"}}


def test_the_probe_asks_where_the_server_answers() -> None:
    from foedus.server.config import ServerConfig

    assert ServerConfig.model_fields["web"].default == "127.0.0.1:8444"
    assert given("EXPOSE") == [ServerConfig.model_fields["listen"].default.rpartition(":")[2]]


def test_the_image_carries_the_version(services: dict[str, Any]) -> None:
    import foedus

    assert {service["image"] for service in services.values()} == {f"foedus:{foedus.__version__}"}
    for name in ("Dockerfile", "containers.md"):
        assert f"foedus:{foedus.__version__}" in (DEPLOY / name).read_text()


def test_the_final_stage_does_not_need_a_compiler_for_triton() -> None:
    assert "TORCH_DISABLE_NATIVE_JIT=1" in given("ENV")
