"""The manual's site builds from pages that link outside docs, and refuses a broken link."""

import subprocess
import sys
from pathlib import Path

import pytest

DOCS = Path(__file__).resolve().parents[2] / "docs"

pytestmark = pytest.mark.slow


def build(root, index):
    (root / "docs").mkdir()
    (root / "docs" / "zensical.toml").write_text('[project]\nsite_name = "t"\ndocs_dir = "pages"\nnav = ["index.md"]\n')
    (root / "docs" / "index.md").write_text(f"# Start\n\n{index}\n")
    (root / "README.md").write_text("# Read me\n\n## Limits\n\nSee the [manual](docs/index.md#start).\n")
    (root / "plan.py").write_text("ROUNDS = 3\n")
    command = [sys.executable, DOCS / "build_site.py", "--root", root]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def test_files_outside_docs_are_part_of_the_site(tmp_path):
    done = build(tmp_path, "[Limits](../README.md#limits), [code](../plan.py) and `f[0](x)`")
    assert done.returncode == 0, done.stderr
    site = tmp_path / "build" / "manual" / "site"
    assert 'repository/#limits"' in (site / "index.html").read_text()
    assert (site / "repository" / "plan.py.txt").read_text() == "ROUNDS = 3\n"
    assert "Limits" in (site / "search.json").read_text()


@pytest.mark.parametrize("target", ["gone.md", "#gone", "../README.md#gone", "../gone.py"])
def test_broken_link_fails_the_build(tmp_path, target):
    done = build(tmp_path, f"[link]({target})")
    assert done.returncode == 1
    assert "anchor does not exist" in done.stderr or f"links to {target}" in done.stderr


def test_page_without_navigation_fails_the_build(tmp_path):
    assert build(tmp_path, "Text").returncode == 0
    (tmp_path / "docs" / "new.md").write_text("# New\n")
    command = [sys.executable, DOCS / "build_site.py", "--root", tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "new.md" in done.stderr


@pytest.mark.parametrize(("index", "status"), [("[New](new.md)", 0), ("Text", 1)])
def test_page_of_an_extension_needs_a_link_from_their_index(tmp_path, index, status):
    assert build(tmp_path, "Text").returncode == 0
    config, folder = tmp_path / "docs" / "zensical.toml", tmp_path / "docs" / "extensions"
    config.write_text(config.read_text().replace('"index.md"', '"index.md", "extensions/index.md"'))
    folder.mkdir()
    (folder / "index.md").write_text(f"# Extensions\n\n{index}\n")
    (folder / "new.md").write_text("# New\n")
    command = [sys.executable, DOCS / "build_site.py", "--root", tmp_path]
    assert subprocess.run(command, capture_output=True, check=False).returncode == status
