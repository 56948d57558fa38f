import re
import shutil
import subprocess
from contextlib import ExitStack

import pytest
from foedus.server.config import ServerHome
from hosted_homes import extract_released_homes
from release_federation import invoke
from release_studies import StudyFederation


def load_dump(request, folder):
    psql, url = request.getfixturevalue("postgres").binaries / "psql", request.getfixturevalue("database_url")
    options = ["--no-psqlrc", "--single-transaction", "--set=ON_ERROR_STOP=1"]
    subprocess.run([psql, *options, "-f", folder / "dump.sql", url], check=True, stdout=subprocess.DEVNULL)
    config = ServerHome(folder / "server").config
    config.write_text(re.sub(r"(?m)^database = .*", f'database = "{url}"', config.read_text()))


def restore_backup(folder):
    home = ServerHome(folder / "server")
    addresses = {path: path.read_text() for path in (home.config, home.operator / "address")}
    shutil.rmtree(home.folder)
    invoke("server", "restore", folder / "backup.tar", home.folder)
    for path, text in addresses.items():
        path.write_text(text)


@pytest.fixture
def unpack(tmp_path, request):
    """Return a function that sets up a recorded federation, whose processes are stopped after the test."""
    with ExitStack() as stack:

        def unpack(recording, *, from_backup=False):
            folder = extract_released_homes(tmp_path, recording.release, recording.folder, recording.archive)
            if from_backup:
                restore_backup(folder)
            if (folder / "dump.sql").exists():
                load_dump(request, folder)
            return stack.push(StudyFederation(folder))  # entering it would create a new server home

        yield unpack


@pytest.fixture
def federation(unpack, recording):
    return unpack(recording)
