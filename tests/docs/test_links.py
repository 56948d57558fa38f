"""Relative links, anchors and repository paths in Markdown files resolve."""

from __future__ import annotations

import os
import re
from collections import Counter
from pathlib import Path
from urllib.parse import unquote

import pytest

ROOT = Path(__file__).resolve().parents[2]
FENCED = re.compile(r"^ *```.*?^ *```", re.DOTALL | re.MULTILINE)
CODE = re.compile(r"`+([^`]+)`+")
LINK = re.compile(r"\]\(([^)\s]+)[^)]*\)")


def list_files(root):
    for folder, subfolders, names in os.walk(root):
        subfolders[:] = [
            name
            for name in subfolders
            if name[0] != "." and name not in ("build", "dist", "node_modules", "venv", "__pycache__")
        ]
        yield from (Path(folder, name) for name in names)


def read_prose(page):
    return FENCED.sub("", page.read_text(encoding="utf-8"))


def list_anchors(page):
    """Yield the anchors that GitHub generates for the page's headings."""
    seen = Counter()
    for heading in re.findall(r"^#+ +(.+)$", read_prose(page), re.MULTILINE):
        slug = re.sub(r"[^\w -]", "", LINK.sub("", heading).lower()).replace(" ", "-")
        yield f"{slug}-{seen[slug]}" if seen[slug] else slug
        seen[slug] += 1


def find_broken_links(page):
    for link in LINK.findall(CODE.sub("", read_prose(page))):
        if re.match(r"[a-z]+:", link):
            continue
        path, _, anchor = unquote(link).partition("#")
        target = page.parent / path if path else page
        if not target.exists() or (anchor and target.suffix == ".md" and anchor not in list_anchors(target)):
            yield link


def find_missing_paths(page, root, files):
    """Yield repository paths in code spans that match nothing.

    A repository path starts with a top-level directory, has a directory and a source suffix, or names a test module.
    Paths of files may omit leading directories. Other spans, such as ``training.py``, name the user's own files.
    """
    top_level = {file.relative_to(root).parts[0] for file in files} | {".ci"}
    for word in " ".join(CODE.findall(read_prose(page))).split():
        path = word.partition(":")[0]
        if not re.fullmatch(r"[\w.][\w./*-]*", path):
            continue
        first, slash, _ = path.partition("/")
        if (slash and first in top_level) or re.fullmatch(r".+/.+\.(py|md|proto|sql|c)|test_.+\.py", path):
            found = any(root.glob(path)) or (page.parent / path).exists() or any(file.match(path) for file in files)
            if not found:
                yield path


FILES = sorted(list_files(ROOT))
PAGES = [str(file.relative_to(ROOT)) for file in FILES if file.suffix == ".md"]


def test_pages_are_found():
    assert {"README.md", "docs/guides/tasks.md", "deploy/cluster/README.md", "examples/heart/DATA.md"} <= set(PAGES)


@pytest.mark.parametrize("page", PAGES)
def test_links_resolve(page):
    assert list(find_broken_links(ROOT / page)) == []


@pytest.mark.parametrize("page", PAGES)
def test_repository_paths_exist(page):
    assert list(find_missing_paths(ROOT / page, ROOT, FILES)) == []


def test_broken_references_are_detected(tmp_path):
    (tmp_path / "docs").mkdir()
    page = tmp_path / "docs" / "a.md"
    page.write_text(
        "# A site's `max_rounds`\n## Twice\n## Twice\n```toml\n# comment\n[ignored](code.md)\n```\n"
        "[ok](#a-sites-max_rounds) [ok](a.md#twice-1) [ok](../docs) [ok](https://example.org) `f[0](x)`\n"
        "[wrapped\ntext](b.md) [`code`](#comment) [third](a.md#twice-2)\n"
        "`docs/a.md` `docs/*.md` `docs/` `training.py:task` `sums/` `docs/gone/` `python gone/b.py` `test_gone.py`\n"
    )
    assert list(find_broken_links(page)) == ["b.md", "#comment", "a.md#twice-2"]
    assert list(find_missing_paths(page, tmp_path, [page])) == ["docs/gone/", "gone/b.py", "test_gone.py"]
