"""The server and the hospital of deploy/containers.md, as typed, under Docker Engine in an emulated machine.

Emulation is slow, so the image has no PyTorch. The tests share one machine, which has no network device.
"""

import re
import shutil

import pytest
from debian import CHECKOUT, unpack
from guest import Guest, build_bootable, build_disk
from images import TAG, build_image, install_compose, read_blocks, read_services

pytestmark = pytest.mark.timeout(7200)

[SERVE] = read_blocks("Server")
SETTINGS, JOIN, INSPECT = read_blocks("Hospital")
SERVER = "foedus-server-server-1"
SITE = "foedus-site-site-1"
IN_HOSPITAL = f"cd\n{JOIN.splitlines()[0]}\n"
AS_OPERATOR = f"docker run --rm --network host --user 0 -v /root/operator:/operator -e FOEDUS_OPERATOR=/operator {TAG}"
MOUNT_STORAGE = "mount --mkdir --bind /storage /mnt/records"
TASK = """\
import foedus
import numpy as np

def make_task():
    weights = np.loadtxt("/srv/models/weights.txt", np.float32)
    def train(arrays, job):
        return {"w": arrays["w"] + np.loadtxt("/srv/data/records.txt", np.float32)}, 100
    return foedus.ArrayTask(name="count", initial=lambda seed: {"w": weights}, train=train)
"""


def install(folder):
    root = unpack(build_bootable(), folder / "system")
    root.install("docker.io apparmor")
    plugins = root.path / "usr/local/lib/docker/cli-plugins"
    plugins.mkdir(parents=True)
    shutil.copy(install_compose(), plugins)
    build_image(folder, extras="server,dashboard", archive=root.path / "image.tar")
    shutil.copytree(CHECKOUT / "deploy", root.path / "root" / "deploy")
    root.write("/root/deploy/.env", SETTINGS)
    root.write("/srv/study/task.py", TASK)
    root.write("/srv/pretrained/weights.txt", "1 2\n")
    root.write("/storage/cohort/records.txt", "3 4\n")
    build_disk(root)
    return root


def wait_for_log(guest, container, text):
    """Wait until the container has logged ``text`` since the last boot."""
    logs = f"docker logs --since $(awk '/^btime/ {{ print $2 }}' /proc/stat) {container} 2>&1"
    guest.run(f"until {logs} | grep -q '{text}'; do sleep 15; done")


@pytest.fixture(scope="module")
def guest(tmp_path_factory):
    folder = tmp_path_factory.mktemp("machine")
    with Guest(install(folder), tmp_path_factory.mktemp("share")) as guest:
        guest.run(f"docker load --input /image.tar\n{MOUNT_STORAGE}")
        guest.run(f"cd\n{SERVE}")
        guest.run(f"{AS_OPERATOR} server invite north --approved > /root/north.invitation")
        guest.run("cd\n" + JOIN.replace("--task", "--max-epsilon none --task"))  # a NumPy task has no DP-SGD
        wait_for_log(guest, SERVER, "site_connected")
        yield guest
    shutil.rmtree(folder)


def read_dashboard_port(guest):
    link = guest.run(f"docker exec {SITE} sh -c 'cat dashboard-*.link'")
    port, token = re.fullmatch(r"http://127\.0\.0\.1:(\d+)/#.*token=(.*)\n", link).groups()
    assert token not in guest.run(f"docker logs {SITE}")
    return port


def test_the_mounts_are_read_only(guest):
    assert guest.run(f"docker exec {SITE} cat /srv/models/weights.txt /srv/data/records.txt") == "1 2\n3 4\n"
    touching = guest.start(f"docker exec {SITE} touch /var/tmp/new /srv/{{tasks,data,models}}/new")
    assert touching.finish(check=False).count("Read-only file system") == 4


def test_only_the_host_reaches_the_dashboard(guest):
    port = read_dashboard_port(guest)
    assert "<title>" in guest.run(f"curl --fail --silent http://127.0.0.1:{port}")
    guest.run("ip link add lan type dummy; ip address add 192.0.2.1/24 dev lan; ip link set lan up")
    guest.run(": < /dev/tcp/192.0.2.1/443")
    for private in (port, 8444):
        assert "Connection refused" in guest.start(f": < /dev/tcp/192.0.2.1/{private}").finish(check=False)


def test_both_return_after_a_reboot_with_late_storage(guest):
    guest.reboot()
    wait_for_log(guest, SITE, "/srv/data is empty")
    guest.run(MOUNT_STORAGE)
    wait_for_log(guest, SERVER, "site_connected")
    assert guest.run(f"docker exec {SITE} cat /srv/data/records.txt") == "3 4\n"
    assert "<title>" in guest.run(f"curl --fail --silent http://127.0.0.1:{read_dashboard_port(guest)}")


def test_the_folders_are_optional(guest):
    output = guest.run(f"{IN_HOSPITAL}FOEDUS_DATA= FOEDUS_MODELS= docker compose run --rm site --version")
    assert TAG.removeprefix("foedus:") in output


def test_the_running_site_answers_the_doctor(guest):
    report = guest.run(f"set +e\n{IN_HOSPITAL}{INSPECT}")
    assert "running site" in report
    assert "connected: yes" in report
    assert f"127.0.0.1:{read_dashboard_port(guest)}" in report


def test_compose_accepts_the_gpu_file():
    site = read_services("compose.site.yaml", "compose.gpu.yaml")["site"]
    [device] = site["deploy"]["resources"]["reservations"]["devices"]
    assert (device["count"], device["capabilities"]) == (-1, ["gpu"])
