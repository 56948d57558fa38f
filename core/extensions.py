"""The table of optional features, which lie in ``foedus.extensions``. The core reaches them only through this module.

``extensions.slurm.SlurmRequest`` imports the module that defines that name, when the expression is first evaluated.
Each extension's ``__init__.py`` lists the names that the core may use.
"""

from __future__ import annotations

import ast
import importlib
import inspect
import sys
from collections.abc import Callable
from functools import cache
from importlib.resources import files
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final

from ..errors import ConfigError
from .extras import diagnose_import

if TYPE_CHECKING:
    from ..extensions import (
        analytics,
        attestation,
        homomorphic,
        no_code,
        segmentation,
        slurm,
        split_learning,
        table_readers,
        tunnel,
    )

EXTENSIONS: Final = {
    "analytics": "federated analytics",
    "attestation": "attestation",
    "homomorphic": "homomorphic encryption",
    "segmentation": "segmentation",
    "slurm": "Slurm",
    "split_learning": "split learning",
    "table_readers": "reading tables",
    "tunnel": "wss:// addresses",
    "no_code": "no-code tabular models",
}
TABULAR_TASK: Final = "tabular"  # the task that ``no_code`` supplies


def load_module(name: str) -> ModuleType:
    """Import an extension or one of its modules, such as ``"analytics.commands"``.

    Raises:
        ModuleNotFoundError: an extra is not installed. Callers report that like any other missing extra.
        ConfigError: the import failed for another reason, so the work that needs it must be refused.
    """
    feature = EXTENSIONS[name.partition(".")[0]]
    try:
        return importlib.import_module(f"foedus.extensions.{name}")
    except Exception as error:
        if diagnose_import(error) or isinstance(error, ConfigError):
            raise
        # The message may reach the server, so only the hint quotes the error, which can name local paths.
        raise ConfigError(
            f"the extension for {feature} cannot be loaded", hint=f"{type(error).__name__}: {error}; reinstall foedus"
        ) from error


def export_lazily(package: str) -> Callable[[str], Any]:
    """Return an extension's ``__getattr__``, which performs the imports under its ``if TYPE_CHECKING`` one by one."""
    source = (files(package) / "__init__.py").read_text(encoding="utf-8")
    imports = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.ImportFrom) and node.level == 1]
    modules = {name.name: node.module for node in imports for name in node.names}

    def get_export(name: str) -> Any:
        if name not in modules:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        return getattr(load_module(f"{package.rpartition('.')[2]}.{modules[name]}"), name)

    return get_export


if not TYPE_CHECKING:

    def __getattr__(name: str) -> ModuleType:
        if name not in EXTENSIONS:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return load_module(name)
