"""Registry of built-in and third-party codecs.

A package adds a codec with an entry point in the group ``foedus.codecs``. The entry point's name is the codec's name.
Its object is called with the codec's options and must return a ``Codec``.
"""

from __future__ import annotations

from collections.abc import Callable
from importlib.metadata import entry_points
from typing import Any

from ...core.name_lookup import nearest, require_parameters
from ...errors import ConfigError
from ...plan import Compression
from .bf16 import BFloat16
from .codec import Codec
from .int4 import Int4
from .int8 import Int8
from .random_k import RandomK
from .top_k import TopK

GROUP = "foedus.codecs"

_CODECS: dict[str, Callable[..., Codec]] = {
    "bf16": BFloat16,
    "int8": Int8,
    "int4": Int4,
    "top-k": TopK,
    "random-k": RandomK,
}


def load_codec(name: str, /, **options: Any) -> Codec:
    """Create a codec by name, as in ``load_codec("top-k", fraction=0.01)``. Built-in codecs take precedence.

    Raises:
        ConfigError: The codec is unknown, or an option is unknown or invalid.
    """
    factory = _CODECS.get(name) or _load_entry_point(name)
    if "fraction" in options and factory in (BFloat16, Int8, Int4):
        raise ConfigError(
            f"codec {name!r} sends every value, so it takes no fraction", hint='remove it, or use "top-k"'
        )
    require_parameters(f"codec {name!r}", factory, options)
    try:
        codec: object = factory(**options)
    except (TypeError, ValueError) as error:
        raise ConfigError(f"codec {name!r}: {error}") from error
    if not isinstance(codec, Codec):
        raise ConfigError(f"codec {name!r} is a {type(codec).__name__}, expected a subclass of Codec")
    return codec


def list_codecs() -> tuple[str, ...]:
    """Return the names of the built-in and installed codecs."""
    return (*_CODECS, *sorted(entry_points(group=GROUP).names - _CODECS.keys()))


def codec_for(settings: Compression) -> Codec:
    """Create the codec that ``settings.name`` selects. Raises like ``load_codec``."""
    return load_codec(
        settings.name, **settings.model_dump(include={"fraction"}, exclude_none=True), **settings.parameters
    )


def _load_entry_point(name: str) -> Callable[..., Codec]:
    plugins = entry_points(group=GROUP)
    if name not in plugins.names:
        raise ConfigError(f"there is no codec {name!r}", hint=nearest(name, (*list_codecs(), "auto")))
    try:
        factory: Callable[..., Codec] = plugins[name].load()
    except Exception as error:
        raise ConfigError(f"codec {name!r} cannot be loaded: {type(error).__name__}: {error}") from error
    if not callable(factory):
        raise ConfigError(f"codec {name!r} is a {type(factory).__name__}, expected a class or function that makes one")
    return factory
