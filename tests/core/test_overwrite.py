"""No command or function replaces a file with other content, unless it is asked to."""

import os
from pathlib import Path

import foedus
import pytest
from click.testing import CliRunner
from foedus.cli import root
from foedus.core.overwrite import add_checksum, check_folder, check_output, draft_file, draft_folder, write_output
from foedus.errors import ConfigError

TASK = """
import numpy as np
import foedus

task = foedus.ArrayTask(
    name="toy",
    initial=lambda seed: {"w": np.full(2, seed, "float32")},
    train=lambda arrays, job: (arrays, 1),
)
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def read_tree():
    return {str(path): path.is_file() and path.read_bytes() for path in Path().rglob("*")}


def invoke(line):
    return CliRunner().invoke(root, line.split())


def write_draft(path, content, *, overwrite):
    with draft_file(path, overwrite=overwrite) as draft:
        draft.write_text(content)


def write_folder(files, *, overwrite=False):
    with draft_folder(Path("out"), r"[ab]\.json", overwrite=overwrite) as draft:
        for name, content in files.items():
            (draft / name).write_text(content)


@pytest.mark.parametrize("write", [write_output, write_draft])
def test_other_content_stays_unless_it_is_overwritten(write):
    (path := Path("file")).touch()  # as mkstemp leaves it
    for _ in range(2):
        write(path, "one", overwrite=False)
    for other in ("two", "one more", ""):
        with pytest.raises(ConfigError, match="file already exists") as caught:
            write(path, other, overwrite=False)
        assert "--force" in caught.value.hint
        assert read_tree() == {"file": b"one"}
    write(path, "two", overwrite=True)
    assert read_tree() == {"file": b"two"}


@pytest.mark.parametrize("create", [Path.mkdir, os.mkfifo, lambda path: path.symlink_to("nowhere")])
def test_only_a_regular_file_is_ever_replaced(create):
    create(path := Path("special"))
    with pytest.raises(ConfigError, match="not a regular file"):
        write_output(path, "new", overwrite=True)


def test_a_file_that_appears_during_the_work_stays():
    def race():
        with draft_file(Path("file"), overwrite=False) as draft:
            draft.write_text("new")
            Path("file").write_text("mine")

    with pytest.raises(ConfigError):
        race()
    assert read_tree() == {"file": b"mine"}


@pytest.mark.parametrize("edit", [lambda old: old + b"note", lambda old: old.replace(b"two", b"2")])
def test_a_report_is_replaced_until_it_is_edited(edit):
    path = Path("report.html")
    for text in ("<p>ε\r\none", "<p>two"):
        check_output(path)
        write_output(path, add_checksum(text), overwrite=False)
    path.write_bytes(edit(path.read_bytes()))
    with pytest.raises(ConfigError):
        check_output(path)


def test_a_folder_loses_only_the_files_of_its_earlier_report():
    write_folder({"a.json": "1", "b.json": "1"})
    check_folder(Path("out"), r"[ab]\.json", overwrite=False)
    write_folder({"a.json": "2"})
    assert not Path("out/b.json").exists()
    Path("out/b.json").write_text("mine")
    before = read_tree()
    with pytest.raises(ConfigError, match=r"b\.json already exists"):
        write_folder({"a.json": "3", "b.json": "3"})
    assert read_tree() == before
    write_folder({"b.json": "3"}, overwrite=True)
    assert Path("out/b.json").read_text() == "3"


def test_the_initial_model_is_replaced_only_with_force():
    Path("overwritten_task.py").write_text(TASK)
    command, path = "task init overwritten_task.py:task", Path("initial.safetensors")
    assert [invoke(command).exit_code for _ in range(2)] == [0, 0]
    first = path.read_bytes()
    assert isinstance(invoke(f"{command} --seed 1").exception, ConfigError)
    assert path.read_bytes() == first
    assert invoke(f"{command} --seed 1 --force").exit_code == 0
    assert path.read_bytes() != first


@pytest.mark.parametrize(
    ("line", "name"),
    [
        ("run submit plan.toml --watch --csv table.csv", "table.csv"),
        ("run export study --csv table.csv", "table.csv"),
        ("simulate plan.toml --table table.csv --out table.csv", "table.csv"),
        ("simulate fed-heart --report table.csv", "table.csv"),
        ("site adapt", "adapted.safetensors"),
        ("site preview toy .", "update.json"),
        ("demo hospitals", "foedus-demo.html"),
        ("demo heart --json-file table.csv", "table.csv"),
        ("new .", "task.py"),
    ],
)
def test_a_command_refuses_before_it_works(line, name):
    """There is no server, no site and no valid plan, so any work would fail for another reason."""
    Path("plan.toml").touch()
    Path(name).write_text("mine")
    before = read_tree()
    assert f"{name} already exists" in str(invoke(line).exception)
    assert read_tree() == before


def test_a_tracker_replaces_only_exported_metrics():
    Path("metrics.csv").write_text("round,seconds,num_sites,loss\r\n1,2.0,3,0.5\r\n")
    foedus.CsvTracker("metrics.csv")
    Path("metrics.csv").write_text("round,dose\n1,2\n")
    with pytest.raises(ConfigError, match="already exists"):
        foedus.CsvTracker("metrics.csv")
    foedus.CsvTracker("metrics.csv", overwrite=True)
