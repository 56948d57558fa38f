"""Explain a failed import: name the extra to install, or the unsupported operating system."""

from __future__ import annotations

import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from ..errors import ConfigError

# Top-level module -> the extra in pyproject.toml that installs it.
EXTRAS: Final = {
    "dp_accounting": "server",
    "grpc_health": "server",
    "grpc_reflection": "server",
    "jinja2": "server",
    "prometheus_client": "server",
    "opacus": "torch",
    "torch": "torch",
    "peft": "huggingface",
    "transformers": "huggingface",
    "sklearn": "sklearn",
    "charset_normalizer": "tables",
    "pandas": "tables",
    "pyarrow": "tables",
    "python_calamine": "tables",
    "starlette": "dashboard",
    "uvicorn": "dashboard",
    "mlflow": "mlflow",
    "tensorboard": "tensorboard",
    "psycopg": "postgres",
    "sqlalchemy": "postgres",
    "obstore": "s3",
    "ray": "ray",
    "flwr": "simulation",
}
POSIX_MODULES: Final = frozenset({"fcntl", "resource"})


def diagnose_import(error: BaseException) -> ConfigError | None:
    """Return the error to report if ``error`` is due to a missing extra or a non-POSIX system, otherwise None."""
    if not isinstance(error, ModuleNotFoundError):
        return None
    package = (error.name or "").partition(".")[0]
    if package in POSIX_MODULES:
        return ConfigError(
            f"this operating system is not supported: it lacks the POSIX module {package}",
            hint="run foedus on Linux; on Windows, use WSL 2 or a container",
        )
    if extra := EXTRAS.get(package):
        importers = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_tb(error.__traceback__))
        if extra == "torch" and any(name.startswith("foedus.client_sdk.cluster.") for name in importers):
            extra = "torch,cluster"
        return ConfigError(
            f"the module {error.name} is not installed; it comes with the extra foedus[{extra}]",
            hint=f"pip install 'foedus[{extra}]'",
        )
    return None


@contextmanager
def explain_imports() -> Iterator[None]:
    """Add the diagnosis to a failed import. The error keeps its type, so ``except ImportError`` still catches it."""
    try:
        yield
    except ModuleNotFoundError as error:
        if diagnosis := diagnose_import(error):
            error.msg = f"{diagnosis} ({diagnosis.hint})"
        raise
