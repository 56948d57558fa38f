"""Build the manual's web site with Zensical.

``python docs/build_site.py`` writes ``build/manual/site``, and fails on a broken link or a page that the navigation in
``zensical.toml`` omits. The pages of the extensions are listed in their own index instead.

The pages are also read in the repository, so they link to files outside ``docs``. Zensical sees only one folder. It
therefore builds from a copy, in which those files lie under ``repository/``.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click

ROOT = Path(__file__).resolve().parents[1]
CONFIG = "zensical.toml"
EXTENSIONS = "extensions/index.md"
# Code comes first, so that something like `f[0](x)` is not taken for a link.
CODE_OR_LINK = re.compile(
    r"^ *```.*?^ *```|`[^`]+`|\]\((?P<path>[^)\s#:]+)(?P<anchor>#[^)\s]*)?\)", re.DOTALL | re.MULTILINE
)
SHOWN_BY_BROWSERS = (".md", ".png", ".svg", ".css", ".txt", ".ipynb")


def locate_copy(file: Path, root: Path) -> Path:
    """Return a file's path in the copy. Source files get the suffix .txt, so that a browser shows them."""
    docs = root / "docs"
    path = file.relative_to(docs) if file.is_relative_to(docs) else "repository" / file.relative_to(root)
    return path if path.suffix in SHOWN_BY_BROWSERS else path.with_name(f"{path.name}.txt")


def rewrite_links(page: Path, root: Path) -> tuple[str, list[Path]]:
    """Return a page's text with links between the copies, and the files to which it links."""
    linked = []

    def rewrite(match: re.Match[str]) -> str:
        if match["path"] is None:
            return match[0]
        target = (page.parent / match["path"]).resolve()
        if not target.is_file() or not target.is_relative_to(root):
            raise click.ClickException(f"{page.relative_to(root)} links to {match['path']}, which is not a file")
        linked.append(target)
        path = os.path.relpath(locate_copy(target, root), locate_copy(page, root).parent)
        return f"]({path}{match['anchor'] or ''})"

    return CODE_OR_LINK.sub(rewrite, page.read_text(encoding="utf-8")), linked


def copy_linked(files: list[Path], root: Path, folder: Path) -> None:
    """Copy the files, and all that they link to, into ``folder``."""
    waiting = list(files)
    while waiting:
        file = waiting.pop()
        copy = folder / locate_copy(file, root)
        if copy.exists():
            continue
        copy.parent.mkdir(parents=True, exist_ok=True)
        if file.suffix == ".md":
            text, linked = rewrite_links(file, root)
            copy.write_text(text, encoding="utf-8")
            waiting += linked
        else:
            shutil.copyfile(file, copy)


def list_navigation(entry: str | list[Any] | dict[str, Any]) -> Iterator[str]:
    if isinstance(entry, str):
        yield entry
        return
    for child in entry.values() if isinstance(entry, dict) else entry:
        yield from list_navigation(child)


def require_same_pages(navigation: set[str], root: Path, folder: Path) -> None:
    pages = {str(page.relative_to(root / "docs")) for page in (root / "docs").rglob("*.md")}
    if EXTENSIONS in navigation:
        index = root / "docs" / EXTENSIONS
        _, linked = rewrite_links(index, root)
        pages -= {str(page.relative_to(root / "docs")) for page in linked if page.parent == index.parent}
    if omitted := sorted(pages - navigation):
        raise click.ClickException(f"add these pages to docs/{CONFIG} or docs/{EXTENSIONS}: {', '.join(omitted)}")
    if missing := sorted(name for name in navigation if not (folder / name).exists()):
        raise click.ClickException(f"the navigation in docs/{CONFIG} names missing pages: {', '.join(missing)}")


@click.command()
@click.option("--root", type=click.Path(path_type=Path, resolve_path=True), default=ROOT, help="The repository.")
def main(root: Path) -> None:
    docs, out = root / "docs", root / "build" / "manual"
    shutil.rmtree(out, ignore_errors=True)
    project = tomllib.loads((docs / CONFIG).read_text(encoding="utf-8"))["project"]
    copies = out / project["docs_dir"]
    copy_linked([*docs.rglob("*.md"), *docs.glob("*.css"), *docs.glob("images/*")], root, copies)
    require_same_pages(set(list_navigation(project["nav"])), root, copies)
    shutil.copyfile(docs / CONFIG, out / CONFIG)
    built = subprocess.run([sys.executable, "-m", "zensical", "build", "--strict"], cwd=out, check=False)
    if built.returncode:
        raise click.ClickException("the site was not built; see the messages above")
    click.echo(f"The site is in {out / 'site'}. Run 'make docs-serve' to read and search it.")


if __name__ == "__main__":
    main()
