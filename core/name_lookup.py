"""Spelling suggestions and argument checks for components that are selected by name."""

from __future__ import annotations

import difflib
import inspect
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from ..errors import ConfigError


def nearest(name: str, known: Iterable[str]) -> str:
    """Return a hint with the known name closest to ``name``, or with all known names if none is close."""
    names = list(known)
    near = difflib.get_close_matches(name, names, 1)
    return f"did you mean {near[0]}?" if near else f"known: {', '.join(names) or 'none'}"


def require_parameters(
    what: str, make: Callable[..., Any], parameters: Mapping[str, Any], beside: Iterable[str] = ()
) -> None:
    """Raise ConfigError unless ``make(**parameters)`` is a valid call.

    ``what`` names the component in the message. ``beside`` lists further names to suggest for a misspelt parameter.
    """
    signature = inspect.signature(make)
    try:
        signature.bind(**parameters)
    except TypeError as error:
        unknown = [key for key in parameters if key not in signature.parameters]
        missing = [
            key
            for key, parameter in signature.parameters.items()
            if parameter.default is parameter.empty and key not in parameters
        ]
        hint = nearest(unknown[0], [*signature.parameters, *beside]) if unknown else f"set {' and '.join(missing)}"
        raise ConfigError(f"{what}: {error}", hint=hint) from None
