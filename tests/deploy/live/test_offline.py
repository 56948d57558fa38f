"""The commands of deploy/offline.md, in a Debian system without a compiler or a network."""

import re
import shutil
import subprocess
import zipfile

import foedus
import pytest
from debian import CHECKOUT, NO_NETWORK, Root, build_base, copy_checkout, unpack
from opt_outs import OPEN_TOML, PLAIN_TOML
from release import V0_4

OPT_OUT_POLICY, OPT_OUT_PLAN = (text.replace("\n", "\\n") for text in (OPEN_TOML, PLAIN_TOML))  # for sed

pytestmark = [pytest.mark.no_fork, pytest.mark.timeout(3600)]

GUIDE = (CHECKOUT / "deploy" / "offline.md").read_text()
BUILD, DIGEST, INSTALL, *_ = re.findall(r"```sh\n(.*?)```", GUIDE, re.DOTALL)
PIP_COMMAND = re.search(r"/opt/foedus/bin/pip [^&]*", INSTALL)[0]
CHECK_PACKAGES = """
import cohort_tools, importlib.util, torch
from foedus.aggregators.compute.kernel_compiled import best_kernel
from foedus.privacy.committee.mpc.compiled import find_library
assert best_kernel().name.startswith("compiled")
assert find_library() is not None
assert importlib.util.find_spec("foedus.deleted") is None
"""
START_SERVER = """
foedus server up &
timeout 300 bash -c 'until (: </dev/tcp/127.0.0.1/8443) 2>/dev/null; do sleep 1; done'
"""
TASK = """
import numpy as np
from foedus import ArrayTask

task = ArrayTask(
    name="count",
    initial=lambda seed: {"w": np.zeros(3, np.float32)},
    train=lambda arrays, job: ({"w": arrays["w"] + 1}, 10, {}),
)
"""


@pytest.fixture(scope="module")
def builder(tmp_path_factory):
    """A system with a compiler and a used clone, which belongs to an unprivileged user."""
    root = unpack(build_base(), tmp_path_factory.mktemp("builder") / "root")
    root.install("make gcc libc6-dev")
    copy_checkout(root.path / "clone")
    root.write("/clone/task-requirements.txt", "/clone/cohort-tools\n")
    root.write("/clone/cohort-tools/pyproject.toml", '[project]\nname = "cohort-tools"\nversion = "1"\n')
    root.write("/clone/cohort-tools/cohort_tools.py", "")
    root.write("/clone/dist/wheels/stale-1-py3-none-any.whl", "")
    query = "import sys, sysconfig; print(sysconfig.get_platform(), sys.implementation.cache_tag, sep='-', end='')"
    platform = root.run("python3", answer=query)
    root.write(f"/clone/build/lib.{platform}/foedus/deleted.py", "")
    root.run("useradd --create-home builder; chown -R builder /clone")
    yield root
    shutil.rmtree(root.path)


@pytest.fixture(scope="module")
def wheels(builder):
    output = builder.run(f"cd /clone; runuser -u builder -- {BUILD}")
    assert "glibc 2.28 or newer" in output
    assert builder.run(f"cd /clone/dist/wheels; {DIGEST}") in output
    return (builder.path / "clone/dist/wheels").rename(builder.path / "wheels")


@pytest.fixture
def hospital(tmp_path, wheels):
    root = Root(unpack(build_base(), tmp_path / "root").path, NO_NETWORK)
    shutil.copytree(wheels, root.path / "wheels")
    root.run("! command -v cc gcc clang")
    yield root
    shutil.rmtree(root.path)


def run_failing(root, script):
    """Run a script as a terminal would, which continues after an error. Its last command must fail."""
    done = subprocess.run(root.command(f"set +e; {script}"), capture_output=True, text=True, check=False)
    assert done.returncode != 0, done.stdout
    return done.stdout + done.stderr


def test_an_installation_has_the_kernels_the_units_and_the_tasks_packages(hospital):
    hospital.run(f"umask 077; cd /wheels; {INSTALL}")
    hospital.run("/opt/foedus/bin/pip check")
    hospital.run("runuser -u nobody -- /opt/foedus/bin/python", answer=CHECK_PACKAGES)
    for unit in CHECKOUT.glob("deploy/*.service"):
        assert (hospital.path / "etc/systemd/system" / unit.name).read_text() == unit.read_text()
    assert not list(hospital.path.glob("wheels/stale*"))


def test_the_homes_of_the_last_release_work_after_an_upgrade(hospital):
    subprocess.run(["git", "archive", "-o", hospital.path / "release.tar", V0_4.commit], cwd=CHECKOUT, check=True)
    Root(hospital.path).run(
        "mkdir /release; cd /release; tar -xf /release.tar; python3 -m venv /opt/foedus;"
        "/opt/foedus/bin/pip install --no-compile -c constraints.txt '.[server]'; ln -s /opt/foedus/bin/foedus /usr/bin"
    )
    assert "0.4.0" in hospital.run("foedus --version")
    hospital.write("/srv/task.py", TASK)
    hospital.write("/srv/plan.toml", 'name = "count"\ntask = "count"\nrounds = 2\n[training]\nsteps = 1\n')
    train = """
        foedus site up --home north &
        timeout 600 foedus run submit plan.toml --task task.py:task --watch
        kill $(jobs -p); wait
    """
    hospital.run(f"""
        cd /srv
        foedus server init --federation trial --address 127.0.0.1:8443 --listen 127.0.0.1:8443
        {START_SERVER}
        foedus site join "$(foedus server invite north --approved)" --home north --task task.py:task
        {train}
    """)

    hospital.run(f"cd /wheels; {INSTALL}")
    assert foedus.__version__ in hospital.run("foedus --version")
    hospital.run("/opt/foedus/bin/python", answer=CHECK_PACKAGES)
    hospital.run(f"cd /srv; sed -i '1i {OPT_OUT_POLICY}' north/policy.toml; sed -i '1i {OPT_OUT_PLAN}' plan.toml")
    hospital.run(f"cd /srv; {START_SERVER} foedus run fetch count; foedus site doctor --home north {train}")
    assert (hospital.path / "srv/model.safetensors").exists()


def test_a_changed_wheel_is_refused(hospital):
    (wheel,) = hospital.path.glob("wheels/foedus-*.whl")
    with zipfile.ZipFile(wheel, "a") as archive:
        archive.writestr("foedus/added.py", "")
    assert f"{wheel.name}: FAILED" in run_failing(hospital, f"cd /wheels; {INSTALL}")
    assert not (hospital.path / "opt/foedus").exists()
    assert "DO NOT MATCH THE HASHES" in run_failing(hospital, f"cd /wheels; python3 -m venv /opt/foedus; {PIP_COMMAND}")
    assert hospital.run("/opt/foedus/bin/pip freeze") == ""


@pytest.mark.parametrize(
    ("variable", "message"), [("CC=false", "_kernels was not compiled"), ("EXTRAS=troch", "no extra named troch")]
)
def test_an_incomplete_build_leaves_no_folder(builder, variable, message):
    assert message in run_failing(builder, f"cd /clone; runuser -u builder -- make wheels {variable}")
    assert not list(builder.path.glob("clone/dist/*"))
