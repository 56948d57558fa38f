"""The files that a task's digest covers."""

import hashlib
import os
import py_compile
import shutil
import sys

import pytest
from foedus.client_sdk.task_source import locate
from foedus.client_sdk.task_source.snapshot import read_code
from foedus.client_sdk.tasks.entry import code_sha256

OTHERS = {
    "network.py": "import layers",
    "layers.py": "",
    "plots.py": "import network",
    "models/__init__.py": "__all__ = ['small']",
    "models/small.py": "from . import blocks",
    "models/blocks.py": "",
    "models/large.py": "from .blocks import x",
    "loose/inner/part.py": "",
    "src/helper.py": "",
    "venv/pyvenv.cfg": "",
    "venv/bin/activate_this.py": "",
    "json/readings.csv": "",
    "../common/shared.py": "",
}
MODELS = {"models/__init__.py", "models/small.py", "models/blocks.py"}
NETWORK = {"network.py", "layers.py"}


@pytest.mark.parametrize(
    ("source", "covered"),
    [
        ("import json, numpy, training", set()),
        ("def f():\n  from network import Net", NETWORK),
        ("from models import *", MODELS),
        ("import models.large", MODELS | {"models/large.py"}),
        ("from loose.inner import part", {"loose/inner/part.py"}),
        ("from importlib import import_module as load\nNAME = 'network'\nload(NAME)", NETWORK),
        ("import importlib\nimportlib.import_module('.large', 'models')", MODELS | {"models/large.py"}),
        ("import importlib\nimportlib.import_module(f'models.{x}')", MODELS | {"models/large.py"}),
        ("import importlib\nimportlib.import_module('torch.' + x)", set()),
        (
            "__import__(x)",
            MODELS | NETWORK | {"models/large.py", "plots.py", "loose/inner/part.py", "src/helper.py"},
        ),
        (
            "import sys\nfrom pathlib import Path as P\n"
            "sys.path.append(str(P(__file__).parent / 'src'))\nimport helper",
            {"src/helper.py"},
        ),
        (
            "import os, sys\nHERE = os.path.dirname(os.path.abspath(__file__))\n"
            "sys.path.append(os.path.join(HERE, '..', 'common'))\nimport shared",
            {"../common/shared.py"},
        ),
        ("import runpy, pathlib\nrunpy.run_path(pathlib.Path(__file__).with_name('layers.py'))", {"layers.py"}),
        ("import network(", set()),
    ],
)
def test_digest_changes_with_exactly_the_imported_files(write, source, covered):
    folder = write(OTHERS | {"training.py": source})
    digest, changed = code_sha256("training.py:task", folder), set()
    assert (digest == hashlib.sha256(source.encode()).hexdigest()) == (not covered)
    for name, text in OTHERS.items():
        write({name: f"{text}\n# edited"})
        if code_sha256("training.py:task", folder) != digest:
            changed.add(name)
        write({name: text})
    assert changed == covered


def test_digest_is_independent_of_location_and_import_path(write, tmp_path):
    folder = write(OTHERS | {"training.py": "import network, loose.inner.part"})
    digest = code_sha256("training.py:task", folder)
    shutil.copytree(folder, tmp_path / "copy")
    sys.path.insert(0, str(folder))
    assert code_sha256("study/training.py:task", tmp_path) == code_sha256("copy/training.py:task", tmp_path) == digest


def test_new_file_that_shadows_a_library_changes_the_digest(write):
    folder = write({"training.py": "import numpy"})
    digest = code_sha256("training.py:task", folder)
    py_compile.compile(folder / "training.py", folder / "numpy.pyc")
    assert code_sha256("training.py:task", folder) != digest


def test_digest_of_a_nested_package_runs_nothing_and_covers_its_parents(write):
    folder = write({"clinic/__init__.py": "", "clinic/heart/__init__.py": "", "clinic/heart/task.py": "1 / 0"})
    released = hashlib.sha256(b"__init__.py\x000\x00task.py\x005\x001 / 0").hexdigest()
    assert code_sha256("clinic.heart.task:task", folder) == released
    write({"clinic/__init__.py": "import neighbour\n1 / 0", "neighbour.py": "1 / 0"})
    code = read_code("clinic.heart.task:task", folder)
    assert code.sha256 != released
    assert {"clinic/__init__.py", "neighbour.py"} < {file.name for file in code.files.values()}
    assert "clinic" not in sys.modules


@pytest.mark.parametrize("entry", ["training.py:task", "computed.py:task", "clinic:task"])
def test_repeated_digest_lists_no_folder(write, monkeypatch, entry):
    files = {"training.py": "import clinic", "computed.py": "__import__(x)", "clinic/__init__.py": ""}
    folder = write(files | {f"clinic/images/{n}.png": "" for n in range(300)})
    monkeypatch.setattr(locate, "_SETTLED_NS", 0)
    digest = code_sha256(entry, folder)
    with monkeypatch.context() as patch:
        patch.delattr(os, "scandir")
        assert code_sha256(entry, folder) == digest
