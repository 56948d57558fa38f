"""``foedus new``: create a project from a template."""

from __future__ import annotations

import re
from pathlib import Path

import click

from ...core.files import storage_errors, write
from ...core.output import emit, escape, force_option, json_option
from ...core.overwrite import check_output

FOLDER = Path(__file__).parent
TEMPLATES = sorted(readme.parent.name for readme in FOLDER.glob("*/README.md"))
RENAMED = {"gitignore": ".gitignore"}  # packaging leaves hidden files out
TEXT = (".md", ".py", ".toml")  # other files are copied unchanged
MAX_NAME_LENGTH = 63
# These templates share the train.py of the template torch, with their own arguments of make_task.
SITES = {
    template: b'{name: {"data": HERE / "data" / %s} for name in ("north", "south", "east", "west")}' % path
    for template, path in (("huggingface", b'f"{name}.csv"'), ("images", b"name"), ("segmentation", b"name"))
}


@click.command()
@click.argument("folder", type=click.Path(path_type=Path, file_okay=False))
@click.option("--template", type=click.Choice(TEMPLATES), default="torch", show_default=True, help="Kind of project.")
@force_option
@json_option
def new(folder: Path, template: str, overwrite: bool, as_json: bool) -> None:
    """Create a working study.

    The templates torch, images and huggingface use DP-SGD, secure aggregation and a robust rule. The template
    segmentation has the last two. The project's README.md shows how to run it. FOLDER may exist.
    """
    files = [str(path.relative_to(folder)) for path in create_project(folder, template, overwrite=overwrite)]
    text = f"created {escape(str(folder))}: {', '.join(files)}\nnext, follow {escape(str(folder / 'README.md'))}"
    emit({"path": str(folder), "template": template, "files": files}, text, as_json=as_json)


def create_project(folder: Path, template: str, *, overwrite: bool = False) -> list[Path]:
    """Copy a template into ``folder`` and return its files.

    Raises:
        ConfigError: One of the files exists with other content, and ``overwrite`` is not set. Nothing is written.
        StoreError: Writing failed. The new files are removed.
    """
    name, source = derive_name(folder), FOLDER / template
    contents = {
        folder / path.parent.relative_to(source) / RENAMED.get(path.name, path.name): path.read_bytes()
        for path in sorted(source.rglob("*"))
        if path.is_file() and "__pycache__" not in path.parts
    }
    if template in SITES:
        script = (FOLDER / "torch" / "train.py").read_bytes()
        contents[folder / "train.py"] = re.sub(rb"(?m)(?<=^SITES = ).*", SITES[template], script)
    for path, content in contents.items():
        if path.suffix in TEXT:
            contents[path] = content.replace(b"{{name}}", name.encode())
        check_output(path, contents[path], overwrite=overwrite)
    new = [path for path in contents if not path.exists()]
    try:
        for path, content in contents.items():
            with storage_errors(f"writing {path}"):
                path.parent.mkdir(parents=True, exist_ok=True)
            write(path, content, mode=0o666, durable=False)
    except BaseException:
        for path in filter(Path.exists, new):
            path.unlink()
        raise
    return list(contents)


def derive_name(folder: Path) -> str:
    """Return a valid name for a task and a plan, such as "sepsis-study" for the folder "Sepsis Study"."""
    words = re.findall(r"[a-z0-9]+", folder.resolve().name.lower())
    return "-".join(words)[:MAX_NAME_LENGTH].rstrip("-") or "project"
