"""The image with its default extras, and the trial of deploy/containers.md, run from its files without an engine."""

import json
import runpy
import shlex
import shutil
import subprocess
import sys
from contextlib import suppress

import mock_compose
import psutil
import pytest
from debian import copy_checkout, private_network, wait_until
from images import build_image, read_blocks, read_services
from safetensors.torch import load_file

pytestmark = pytest.mark.timeout(3600)

SITES = ("site-1", "site-2", "site-3", "site-4")


@pytest.fixture(scope="module")
def image(tmp_path_factory):
    folder = tmp_path_factory.mktemp("image")
    build_image(folder)
    yield folder
    shutil.rmtree(folder / "root")


@pytest.fixture(scope="module")
def shell(image):
    """Yield a function that runs a script, answers yes to each question, and returns the output."""
    (image / "services.json").write_text(json.dumps(read_services("compose.yaml")))
    (image / "hosts").write_text("127.0.0.1 localhost server\n")
    (image / "root" / "etc" / "hosts").touch()
    (image / "volumes").mkdir()
    docker = f'docker() {{ echo y | {shlex.join([sys.executable, "-P", mock_compose.__file__])} "$@"; }}\n'
    with private_network() as network:
        yield lambda script: subprocess.check_output([*network, "bash", "-ec", docker + script], cwd=image, text=True)
    for file in image.glob("*.pid"):
        with suppress(psutil.NoSuchProcess):
            for container in psutil.Process(int(file.read_text())).children():
                container.kill()


def run_python(shell, service, *lines):
    return shell(shlex.join(["docker", "compose", "exec", service, "python", "-c", "\n".join(lines)]))


def test_both_kernels_load(shell):
    output = run_python(
        shell,
        "server",
        "from foedus.aggregators.compute.kernel_compiled import best_kernel",
        "from foedus.privacy.committee.mpc.compiled import find_library",
        "print(type(best_kernel()).__name__, type(find_library()).__name__)",
    )
    assert output.split() == ["CompiledKernel", "CDLL"]


def test_a_site_can_write_only_to_its_mounts(shell):
    assert shell("docker compose exec site-1 id -u") == "10001\n"
    found = shell("docker compose exec site-1 find / /dev -xdev -type d -writable -print -prune -o ! -readable -prune")
    assert set(found.split()) == {"/tmp", "/dev/shm", "/var/lib/foedus"}


def test_the_trial_trains_the_quickstarts_model(image, shell):
    start, finish = read_blocks("Trial")
    shell(start)
    for site in SITES:
        wait_until(lambda site=site: "waiting" in shell(f"docker compose exec {site} foedus site studies --home ."))
    verdict = shell(finish)
    print(verdict)
    assert "run finished: improved" in verdict

    summary = run_python(
        shell,
        "operator",
        "import foedus, json",
        "run = foedus.connect().show('study')",
        "print(json.dumps([run.plan, {name: one.training_epsilon for name, one in run.privacy_by_site.items()}]))",
    )
    plan, spent = json.loads(summary)
    assert (plan["protection"], plan["aggregator"]["name"]) == ("committee", "agreement")
    assert all(7.9 < spent[site] <= 8 for site in SITES)

    volume = image / "volumes" / "operator"
    task = runpy.run_path(str(volume / "study" / "task.py"))
    model = task["build_model"]()
    model.load_state_dict(load_file(volume / "model.safetensors"))
    examples = [one for site in range(4) for one in task["load_data"](site, "test")]
    accuracy = sum(int(model(features).argmax() == label) for features, label in examples) / len(examples)
    print(f"accuracy {accuracy:.3f}, ε {spent}")
    assert accuracy > 0.85

    for name, service in read_services("compose.yaml").items():
        peak = max(map(int, (image / f"{name}.memory").read_text().split()))
        print(f"{name}: {peak / 2**20:.0f} MiB")
        assert peak < 0.75 * int(service["mem_limit"]), name


def test_the_image_can_import_a_tasks_packages(tmp_path, monkeypatch):
    monkeypatch.setattr("images.read_blocks", lambda _: read_blocks("Task packages"))
    build_image(tmp_path, extras="metrics")
    python = ["chroot", "--userspec=10001:10001", tmp_path / "root", "/opt/foedus/bin/python"]
    location = subprocess.check_output([*python, "-c", "import nibabel, pydicom; print(nibabel.__file__)"], text=True)
    assert location.startswith("/opt/foedus/")


def test_the_build_fails_if_a_kernel_does_not_compile(tmp_path, capfd):
    checkout = tmp_path / "checkout"
    copy_checkout(checkout)
    (checkout / "privacy" / "committee" / "mpc" / "gates.c").write_text("#error\n")
    with pytest.raises(subprocess.CalledProcessError):
        build_image(tmp_path, extras="metrics", checkout=checkout)
    assert "_gates.*so': No such file" in capfd.readouterr().err
