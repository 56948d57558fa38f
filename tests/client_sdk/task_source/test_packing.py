"""What a researcher sends of a task's folder, and what a site accepts as a source."""

import pytest
from foedus import pack_source
from foedus.client_sdk.task_source.snapshot import read_code
from foedus.client_sdk.task_source.versions import VersionStore
from foedus.core.configuration import validate
from foedus.errors import ConfigError
from foedus.privacy.submitters.source import MAX_BYTES, MAX_FILES, TaskSource


@pytest.fixture
def folder(tmp_path, monkeypatch):
    (tmp_path / "study" / "nets").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "study")
    return tmp_path / "study"


@pytest.mark.parametrize("start", [b"", b"\xef\xbb\xbf", b"# -*- coding: utf-8 -*-\r\n", b"# coding=utf8\n"])
def test_only_imported_modules_travel_and_keep_their_digest(folder, tmp_path, start):
    files = {
        "task.py": start + "import json, importlib  # für alle\r\nimportlib.import_module(f'nets.{input()}')".encode(),
        "nets/__init__.py": b"",
        "nets/small.py": b"from . import layers\n",
        "nets/layers.py": b"URL = 'https://example.org:8443/a@b'\n",
    }
    for name, content in (files | {".env": b"A=1", "keys.py": b"A = 1", "nets/patients.csv": b"1,2"}).items():
        (folder / name).write_bytes(content)
    source = pack_source("task.py:make")
    assert source.sha256 == read_code("task.py:make", folder).sha256

    store = VersionStore(tmp_path / "home")
    store.unpack("risk", store.save(source))
    unpacked = store.home / "approved" / source.sha256
    assert {str(one.relative_to(unpacked)): one.read_bytes() for one in unpacked.rglob("*.*")} == files


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("import sys\nsys.path.insert(0, '..')\nimport outside", "outside the task's folder"),
        ("import linked", "outside the task's folder"),
        ("import importlib\nimportlib.import_module(input())", "may be any script"),
        (f"\nTOKEN = 'hf_{'x' * 34}'", "line 2 .* a token"),
        ("URL = 'postgresql://reader:letmein@localhost/db'", "a password"),
        ("DB_PASSWORD = 'letmein'", "a password"),
        ("client = dict(api_key='letmein')", "a password"),
        ("settings = {'secret': 'letmein'}", "a password"),
        ("def broken(:", "not valid Python"),
        ("#" * (MAX_BYTES + 1), "the limits are"),
    ],
    ids=lambda value: value[:20],
)
def test_code_that_must_not_travel_is_named(folder, text, message):
    (folder.parent / "outside.py").write_text("")
    if "linked" in text:
        (folder / "linked.py").symlink_to(folder.parent / "outside.py")
    (folder / "task.py").write_text(text)
    with pytest.raises(ConfigError, match=message):
        pack_source("task.py:make")


def test_code_that_only_mentions_a_secret_travels(folder):
    text = """
import os
def make(password="", api_key=None, pad_token="[PAD]"):
    return dict(password=os.environ["DB_PASSWORD"], secret=f"{password}", is_empty=password == "-")
"""
    (folder / "task.py").write_text(text)
    assert pack_source("task.py:make").files == {"task.py": text}


@pytest.mark.parametrize(
    "files",
    [
        *({name: ""} for name in ("../a.py", "/a.py", "a/../../b.py", "a\\b.py", "a.pth", "a.so", ".a.py", "a.py\n")),
        {"a\u202e.py": ""},
        {"task.py": "# coding: utf-7\n# +AAo-print(1)"},
        {"task.py": "#\r# coding: unicode_escape\n# \\nprint(1)"},
        {"task.py": "\0"},
        {"task.py": "# a comment\rprint(1)\n"},
        {f"m{number}.py": "" for number in range(MAX_FILES)},
    ],
)
def test_a_source_stays_in_its_folder_and_runs_as_shown(files):
    with pytest.raises(ConfigError):
        validate(TaskSource, {"entry": "task.py:make", "files": {"task.py": ""} | files}, "a test")
