"""Every Python name, flag and key that the user docs show exists, and the names are public."""

import json
import pkgutil
import re
from functools import cache
from pathlib import Path

import click
import pytest
from foedus import cli
from foedus.core.configuration import Settings, list_keys
from foedus.plan import Plan
from foedus.simulations.scenarios.settings import Scenario
from manual import FORMATS

ROOT = Path(__file__).resolve().parents[2]
PATTERNS = ("README.md", "SECURITY.md", "docs/**/*.md", "docs/**/*.ipynb", "deploy/**/*.md", "examples/**/*.md")
NOT_FOR_USERS = ("docs/design/", "docs/results/", "docs/audit.md")
FENCED = re.compile(r"^ *```.*?^ *```", re.DOTALL | re.MULTILINE)
FOREIGN = {  # names in other programs
    *("datasets.Dataset", "foedus.run_id", "grpc_pass", "load_in_8bit", "num_malicious_nodes"),
    *("pad_packed_sequence", "remote_apply", "subject_id", "target_delta"),
}


def read_page(path):
    if path.suffix == ".ipynb":
        return "\n".join("".join(cell["source"]) for cell in json.loads(path.read_text())["cells"])
    return path.read_text()


def read_user_docs(root):
    paths = {str(path.relative_to(root)): path for pattern in PATTERNS for path in root.glob(pattern)}
    return {name: read_page(path) for name, path in paths.items() if not name.startswith(NOT_FOR_USERS)}


def list_source_files():
    packages = [path.parent for path in ROOT.glob("*/__init__.py")]
    return [*ROOT.glob("*.py"), *(file for package in packages for file in package.rglob("*.py"))]


@cache
def list_public():
    """Return each ``module:name`` of the Python reference and the list of errors."""
    public = set()
    for level, name in re.findall(r"(?m)^(##|###) `([\w.]+)`", (ROOT / "docs/reference/python-api.md").read_text()):
        if level == "##":
            module = name
        else:
            public.add(f"{module}:{name}")
    errors = re.findall(r"(?m)^\| `([A-Z]\w+)` \|", (ROOT / "docs/reference/errors.md").read_text())
    return public | {f"foedus.errors:{name}" for name in errors}


def list_flags(command):
    yield from (flag for one in command.params for flag in (*one.opts, *one.secondary_opts))
    context = click.Context(command)
    for name in command.list_commands(context) if isinstance(command, click.Group) else ():
        yield from list_flags(command.get_command(context, name))


def list_subclasses(kind):
    return [kind, *(one for subclass in kind.__subclasses__() for one in list_subclasses(subclass))]


@cache
def list_known():
    """Return the flags, every end of a key's dotted path, the tables, and the words of the source but retired keys."""
    flags = {"--help", *list_flags(cli.root)}
    models = (Plan, Scenario, *(model for model, _ in FORMATS.values()))
    paths = [(*path, name) for model in models for path, name in list_keys(model)]
    keys = {".".join(path[start:]) for path in paths for start in range(len(path))}
    retired = {key for kind in list_subclasses(Settings) for key in kind.retired_keys} - keys
    words = {word for file in list_source_files() for word in re.findall(r"\w+", file.read_text())}
    return flags, keys, {path[0] for path in paths if len(path) > 1}, words - retired


def find_imported(text):
    """Yield each ``module:name`` that a text imports from foedus, or calls by its full path."""
    for module, names in re.findall(r"from (foedus[\w.]*) import (\([^)]*\)|[\w, ]+)", text):
        for name in re.findall(r"(\w+)(?: as \w+)?", names):
            yield f"{module}:{name}"
    for module, name in re.findall(r"\b(foedus(?:\.[a-z_]+)*)\.(\w+)(?:\.\w+)?\(", text):
        yield f"{module}:{name}"


def can_import(name):
    if ROOT.joinpath(*name.split(".")[1:]).with_suffix(".py").is_file():  # the module may need an extra
        return True
    try:
        pkgutil.resolve_name(name)
    except ModuleNotFoundError as error:
        return not error.name.startswith("foedus")  # an extra that `make test` does not install
    except (AttributeError, ImportError):
        return False
    return True


def find_missing(text):
    """Yield what a page shows although foedus lacks it. Other tests run the whole commands and examples."""
    flags, keys, tables, words = list_known()
    yield from (name for name in find_imported(text) if name not in list_public())
    for span in re.findall(r"`([^`\n]+)`", FENCED.sub("", text)):
        name = re.match(r"[\w.-]*", span)[0]
        if name in FOREIGN or span[len(name) :][:1] not in ("", " ", "=", "("):
            continue
        if name.startswith("--"):
            exists = name in flags
        elif name.startswith("foedus."):
            exists = can_import(name)
        elif name.partition(".")[0] in tables and not re.search(r"\.(toml|py|json|md|csv|key|pem)$", name):
            exists = name in keys
        else:
            exists = not re.fullmatch(r"[a-z]+(_[a-z0-9]+)+", name) or name in words
        if not exists:
            yield name


@pytest.mark.quick
def test_every_name_flag_and_key_of_the_user_docs_exists():
    pages = read_user_docs(ROOT)
    assert {"docs/quickstart.md", "docs/guides/python-api.ipynb"} <= pages.keys()
    assert {page: missing for page, text in pages.items() if (missing := sorted({*find_missing(text)}))} == {}


@pytest.mark.parametrize(
    ("shown", "missing"),
    [
        ("`foedus.simulate()` and `foedus.client_sdk.surveys`", ["foedus.client_sdk.surveys"]),
        (
            "from foedus.plan import (\n Cohort as C,\n)\nfoedus.connect(foedus.hidden())",
            ["foedus.plan:Cohort", "foedus:hidden"],
        ),
        ("`--max-epsilon 8` or `--splits public`", ["--splits"]),
        ("`secure.min_sites = 5` and `secure.group_size = 8`", ["secure.group_size"]),
        ("`max_epsilon`, `wrong_holders` and `no_such_key`", ["wrong_holders", "no_such_key"]),
    ],
)
def test_a_missing_name_is_found(shown, missing):
    assert list(find_missing(shown)) == missing


def test_the_names_of_the_reference_can_be_imported():
    assert "foedus:TorchTask" in list_public()
    assert [name for name in sorted(list_public()) if not can_import(name)] == []


def test_the_templates_use_only_public_names():
    programs = [*ROOT.glob("examples/templates/*/*.py"), *ROOT.glob("deploy/**/*.py")]
    used = {name for path in programs for name in find_imported(path.read_text())}
    assert "foedus:TorchTask" in used
    assert sorted(used - list_public()) == [], "add these to API in docs/generate.py, or use public names"
