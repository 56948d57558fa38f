"""The commands of deploy/README.md, as typed, with the quickstart's PyTorch task.

The server and one hospital are emulated machines with systemd. The other hospitals and the administrator run the same
installation natively, which is many times faster. They all share a network namespace with only a loopback device.
"""

import json
import re
import runpy
import shutil
import subprocess
from contextlib import ExitStack

import pytest
from debian import CHECKOUT, Root, copy_checkout, private_network, unpack, wait_until
from guest import GATEWAY, Guest, build_bootable, build_disk
from safetensors.torch import load_file

GUIDE = (CHECKOUT / "deploy" / "README.md").read_text()
BLOCKS = re.findall(r"(?ms)^```sh\n(.*?)^```$", GUIDE)
INSTALL, ADD_USER, ADD_PACKAGES, SERVE, INVITE, JOIN, ADMIT, SUBMIT, INSPECT, APPROVE = BLOCKS
SITE_UP = re.search(r"(?m)^ExecStart=(.*)", (CHECKOUT / "deploy" / "foedus-site.service").read_text())[1]
SITES = ("north", "south", "east", "west")
MOUNT_STORAGE = "mkdir -p /storage; mount --bind /storage /srv"
# A driver that creates its device node only when root asks. The service fails unless it can open the node.
ADD_DEVICE = r"""
printf '#!/bin/sh\nmknod -m 666 /dev/accelerator c 10 183\n' | install /dev/stdin /usr/local/bin/nvidia-modprobe
ln -s /bin/true /usr/local/bin/nvidia-smi
printf '[Service]\nExecStartPre=/bin/sh -c ": < /dev/accelerator"\n' |
    install -D -m 644 /dev/stdin /etc/systemd/system/foedus-site.service.d/device.conf
"""

pytestmark = pytest.mark.timeout(7200)


class NativeMachine:
    """A machine without systemd, which has its own /root, /srv and /var/lib/foedus."""

    def __init__(self, root, folder, network, stack):
        self.home = folder / "root"
        self.log = folder / "log"
        self.stack = stack
        mounts = {inside: folder / inside[1:] for inside in ("/root", "/srv", "/var/lib/foedus")}
        for outside in mounts.values():
            outside.mkdir(parents=True)
        self.root = Root(root.path, network, mounts)
        self.run(ADD_USER.splitlines()[-1])

    def run(self, script, answer=""):
        return self.root.run(f"cd\n{script}", answer)

    def start(self, script):
        command = self.root.command(f"cd\nexport OMP_NUM_THREADS=1\n{script}")
        with self.log.open("a") as log:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self.stack.enter_context(process)
        self.stack.callback(process.kill)
        return process

    def read(self):
        return self.log.read_text()


class Federation:
    def __init__(self, root, folder, stack):
        network = stack.enter_context(private_network())
        self.server = stack.enter_context(Guest(root, folder / "server", network, port=443))
        self.north = stack.enter_context(Guest(root, folder / "north", network))
        self.admin = NativeMachine(root, folder / "admin", network, stack)
        self.others = [NativeMachine(root, folder / name, network, stack) for name in SITES[1:]]

    def start_server(self):
        self.server.run(f"cd\n{SERVE}mv admin.invitation /share")
        shutil.move(self.server.share / "admin.invitation", self.admin.home)
        self.admin.run(INVITE)

    def start_hospitals(self):
        folders = [self.north.share, *(other.home for other in self.others)]
        for name, folder in zip(SITES, folders, strict=True):
            shutil.copy(self.admin.home / f"{name}.invitation", folder)
            shutil.copy(self.admin.home / "study" / "task.py", folder)
        self.north.run(f"printf '127.0.0.1 localhost guest\\n{GATEWAY} fed.example\\n' > /etc/hosts")
        self.north.run(f"cp /share/task.py /share/north.invitation /root\n{MOUNT_STORAGE}{ADD_DEVICE}")
        joining = self.north.start(f"cd\n{JOIN}")
        for number, other in enumerate(self.others, 1):
            script = JOIN.replace("north", SITES[number]).replace("site=0", f"site={number}")
            other.start(script.replace("systemctl enable --now foedus-site", f"cd /; runuser -u foedus -- {SITE_UP}"))
        fingerprints = [expect(each.read, r"telephone: (\S{48,})\n") for each in (*self.others, joining)]
        signing = self.admin.run(ADMIT, "y\n")
        assert all(fingerprint in signing for fingerprint in fingerprints)
        joining.finish()

    def approve(self):
        for other in self.others:
            expect(other.read, "study_proposed")
            other.run(APPROVE, "y\n")
        expect(self.north.read_journal, "study_proposed")
        report = self.north.run(f"cd\n{INSPECT}")
        assert "the running site has made these checks" in report, report
        assert "no compiled kernel" not in report
        self.check_dashboard()
        self.north.run(f"cd\n{APPROVE}", "y\n")

    def check_dashboard(self):
        link = self.north.run("cat /var/lib/foedus/dashboard-*.link")
        origin, token = re.fullmatch(r"(http://127\.0\.0\.1:\d+)/#.*token=(.*)\n", link).groups()
        assert "<title>" in self.north.run(f"curl --fail --silent {origin}")
        assert token not in self.north.read_journal()

    def wait_for_round(self, number):
        expect(self.server.read_journal, rf"round_committed.*\bround\W+{number}\b")

    def reboot_with_late_storage(self):
        self.north.reboot()
        self.server.reboot()
        self.north.run("until [ $(systemctl show -P NRestarts foedus-site) -ge 1 ]; do sleep 5; done")
        report = self.north.start(INSPECT).finish(check=False)
        assert re.search("FAIL service: .*/srv", report), report
        self.north.run(MOUNT_STORAGE)

    def check_result(self):
        assert "run finished: improved" in self.admin.read()
        run = json.loads(self.admin.run("foedus run show study --operator admin --json"))["data"]
        assert (run["plan"]["protection"], run["plan"]["aggregator"]["name"]) == ("committee", "agreement")
        counted = {site["site"]: site["num_counted"] for site in run["sites"]}
        assert counted.pop("north") >= 28  # each outage may outlast the deadline of one round
        assert counted == dict.fromkeys(SITES[1:], 31)
        assert all(7.5 < run["privacy_by_site"][site]["training_epsilon"] <= 8 for site in SITES)
        task = runpy.run_path(str(self.admin.home / "study" / "task.py"))
        model = task["build_model"]()
        model.load_state_dict(load_file(self.admin.home / "model.safetensors"))
        hits = [int(model(x).argmax() == label) for site in range(4) for x, label in task["load_data"](site, "test")]
        assert sum(hits) / len(hits) > 0.85


def expect(read, pattern):
    return wait_until(lambda: re.findall(pattern, read()))[0]


def install(folder):
    root = unpack(build_bootable(), folder)
    copy_checkout(root.path / "root" / "foedus")
    root.run(f"apt-get update\ncd /root/foedus\n{INSTALL}{ADD_USER}{ADD_PACKAGES}")
    root.run("cd /\nrunuser -u foedus -- /opt/foedus/bin/python -c 'import nibabel, pydicom'")
    build_disk(root)
    return root


def test_the_study_outlasts_a_killed_site_a_killed_server_and_a_reboot(tmp_path):
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, tmp_path / "system")
        federation = Federation(install(tmp_path / "system" / "root"), tmp_path, stack)
        federation.start_server()
        federation.start_hospitals()
        watching = federation.admin.start(SUBMIT)
        federation.approve()
        federation.wait_for_round(3)
        federation.north.run("systemctl kill --signal=KILL foedus-site")
        federation.wait_for_round(8)
        federation.server.run("systemctl kill --signal=KILL foedus-server")
        federation.wait_for_round(13)
        assert federation.north.run("systemctl show -P NRestarts foedus-site") == "1\n"
        assert federation.server.run("systemctl show -P NRestarts foedus-server") == "1\n"
        federation.reboot_with_late_storage()
        assert watching.wait(2400) == 0, federation.admin.read()
        federation.check_dashboard()
        federation.check_result()
