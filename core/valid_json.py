"""JSON that every parser reads. Python writes ``Infinity`` and ``NaN``, which RFC 8259 does not allow."""

from __future__ import annotations

import json
import re
from typing import Any, Final

_REPLACEMENTS: Final = {"Infinity": "1e999", "NaN": "null"}  # the number overflows to infinity when it is read
_TOKEN: Final = re.compile(r'"(?:[^"\\]|\\.)*+"|Infinity|NaN')  # a string matches whole, so that it is kept


def dump_json(value: object, **options: Any) -> str:
    """Like ``json.dumps``, but write infinity as ``1e999`` and NaN as ``null``."""
    return repair_json(json.dumps(value, **options))


def repair_json(text: str) -> str:
    """Return the output of ``json.dumps`` as ``dump_json`` writes it."""
    if not any(name in text for name in _REPLACEMENTS):
        return text
    return _TOKEN.sub(lambda match: _REPLACEMENTS.get(match[0], match[0]), text)
