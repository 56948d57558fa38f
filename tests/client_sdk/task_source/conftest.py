import sys
from textwrap import dedent

import pytest
from foedus.client_sdk.task_source import importer


@pytest.fixture(autouse=True)
def unload_tasks(tmp_path, monkeypatch):
    monkeypatch.setattr(importer, "_TASKS", {})
    monkeypatch.setattr(sys, "path", list(sys.path))
    before = set(sys.modules)
    yield
    for name in set(sys.modules) - before:
        if str(tmp_path) in repr(getattr(sys.modules[name], "__spec__", "")):
            del sys.modules[name]


@pytest.fixture
def write(tmp_path):
    """Write files, given by relative path, into a folder of ``tmp_path`` and return that folder."""

    def write(files, folder="study"):
        for name, text in files.items():
            path = tmp_path / folder / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(dedent(text))
        return tmp_path / folder

    return write
