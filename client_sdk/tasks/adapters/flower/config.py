"""The settings that a Flower client reads, and the diagnosis of a missing one."""

from __future__ import annotations

import re
import sys
import tomllib
import traceback
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from .....errors import ConfigError

ROUNDS_KEY = "num-server-rounds"  # in Flower's templates

_ROUNDS = re.compile(r"(num[-_](server[-_])?|total[-_])rounds")
_FIXES = {
    "node_config": 'set it at each site: --with {key}=VALUE, or pass node_config={{"{key}": …}} to from_flower',
    "run_config": "pass the app's folder as project=… to from_flower, or set it in the plan's [training.parameters]",
    "config": 'pass config={{"{key}": …}} to from_flower, or set it in the plan\'s [training.parameters]',
}


def load_run_config(project: Path) -> dict[str, Any]:
    """Return ``[tool.flwr.app.config]`` of a ``pyproject.toml`` or its folder, with nested names joined by dots."""
    file = project / "pyproject.toml" if project.is_dir() else project
    if (app := _read_app_table(file)) is None:
        raise ConfigError(
            f"{file} is missing or has no [tool.flwr.app] table", hint="set project to the folder of the Flower app"
        )
    return dict(_flatten(app.get("config", {})))


def set_rounds(config: Mapping[str, Any], rounds: int) -> dict[str, Any]:
    """Return a config with ``rounds`` in each key that holds the length of the run. Outside a run, ``rounds`` is 0."""
    return {**config, **{key: rounds for key in config if rounds and _ROUNDS.fullmatch(key)}}


def find_project(client: object, caller: str) -> Path | None:
    """Return the nearest Flower ``pyproject.toml`` above a module that holds ``client``, or else above ``caller``."""
    for file in (*_list_source_files(client), caller):
        for folder in Path(file).absolute().parents:
            if _read_app_table(folder / "pyproject.toml") is not None:
                return folder / "pyproject.toml"
    return None


@contextmanager
def explain_missing_setting() -> Iterator[None]:
    """Turn the KeyError of a line such as ``config["lr"]`` into a ConfigError.

    The error goes to the server, so it names a key only if the client's source spells it out.
    """
    try:
        yield
    except KeyError as error:
        key = error.args[0] if error.args and isinstance(error.args[0], str) else None
        pattern = rf"""(node_config|run_config|config)(?:["']\])?\[["']{re.escape(key or "")}["']\]"""
        for frame in reversed(traceback.extract_tb(error.__traceback__) if key else []):
            if found := re.search(pattern, frame.line or ""):
                raise ConfigError(
                    f"the Flower client reads {found[1]}[{key!r}], which is not set; {_FIXES[found[1]].format(key=key)}"
                ) from error
        raise


def _list_source_files(client: object) -> Iterator[str]:
    if file := getattr(sys.modules.get(getattr(client, "__module__", "")), "__file__", None):
        yield file
    for module in list(sys.modules.values()):  # a ClientApp does not record where it was created
        names = getattr(module, "__dict__", {})
        if names.get("__file__") and any(value is client for value in list(names.values())):
            yield names["__file__"]


def _read_app_table(file: Path) -> Mapping[str, Any] | None:
    try:
        content = file.read_text(encoding="utf-8-sig")
    except (OSError, UnicodeError):
        return None
    try:
        project = tomllib.loads(content) if "flwr" in content else {}
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"{file} is not valid TOML: {error}") from None
    table: Mapping[str, Any] | None = project.get("tool", {}).get("flwr", {}).get("app")
    return table


def _flatten(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for name, value in table.items():
        if isinstance(value, Mapping):
            yield from _flatten(value, f"{prefix}{name}.")
        else:
            yield prefix + name, value
