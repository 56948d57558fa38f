"""The libraries whose versions a site reports with the code of a task."""

from __future__ import annotations

import re
from collections.abc import Mapping

# Only these libraries are reported, because a list of everything installed would help an attacker.
LIBRARIES = (
    "foedus",
    "numpy",
    "scikit-learn",
    "torch",
    "torchvision",
    "transformers",
    "peft",
    "bitsandbytes",
    "lightning",
    "flwr",
)
_VERSION = re.compile(r"[0-9][0-9A-Za-z.+!_-]{0,39}")


def filter_libraries(versions: Mapping[str, str]) -> tuple[tuple[str, str], ...]:
    """Return the sorted names and versions, without unknown libraries and malformed versions."""
    known = ((name, versions.get(name, "")) for name in sorted(LIBRARIES))
    return tuple((name, version) for name, version in known if _VERSION.fullmatch(version))
