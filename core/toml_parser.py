"""Parse TOML within fixed limits, and explain the syntax errors that editors and word processors cause."""

from __future__ import annotations

import re
import tomllib
import unicodedata
from typing import Any

from ..errors import ConfigError

MAX_DEPTH = 32
MAX_WORD_LENGTH = 256  # of a number or an unquoted key
MAX_KEY_PARTS = 50_000  # in all keys of three or more parts; tomllib needs about a kilobyte for each

# Closing quotes are optional, so that an unterminated string is scanned once.
_STRING_OR_COMMENT = re.compile(
    r'"""(?:[^"\\]|\\[\s\S]|"(?!""))*"{0,5}' r"|'''(?:[^']|'(?!''))*'{0,5}" r'|"(?:[^"\\\n]|\\.)*"?' r"|'[^'\n]*'?|#.*"
)
_TOKEN = re.compile(r"[\[\]{}]|[\w. \t-]+")
_POSITION = re.compile(r"\(at line (\d+), column (\d+)\)$")
_CURLY_QUOTES = "\u201c\u201d\u201e\u2018\u2019\u201a\u00ab\u00bb"
_HINTS = (  # for a line whose strings and comments are removed
    (r"^\s*```", "remove the Markdown code fence (```)"),
    (r"^\{\\rtf", "this is rich text: save it as plain text"),
    (r"^\s*(\{|---|[\w-]+\s*:)", "use TOML syntax, key = value; JSON and YAML are not supported"),
    (r"=\s*(True|False|TRUE|FALSE)\s*$", "write true and false in lower case"),
    (r"=\s*-?(\d[\d.]*[, ]\d|\.\d|\d+\.\s*$)", "write numbers as 0.5 or 10000: a decimal point, no separators"),
    (r"=\s*(?!true|false)[A-Za-z/]", 'put text in quotation marks: key = "text"'),
)


def parse_toml(text: str, source: str, *, hint: str = "") -> dict[str, Any]:
    """Parse TOML text from ``source``. ``hint`` is given for a syntax error that has no more specific one.

    Raises:
        ConfigError: the text is not TOML, or exceeds a limit.
    """
    _check_tokens(text, source)
    try:
        tables = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        cause, fix = _explain(text, str(error))
        raise ConfigError(f"{source} is not valid TOML: {cause:.300}", hint=fix or hint) from None
    _check_depth(tables, source)
    return tables


def _strip_strings(text: str) -> str:
    return _STRING_OR_COMMENT.sub(lambda found: "" if found[0].startswith("#") else "_", text)


def _check_tokens(text: str, source: str) -> None:
    """Apply the limits before parsing: tomllib recurses on brackets and is quadratic in the parts of a key."""
    depth = num_parts = 0
    for token in _TOKEN.findall(_strip_strings(text)):
        depth = max(0, depth + (token in ("[", "{")) - (token in ("]", "}")))
        parts = token.split(".")
        if max(depth, len(parts)) > MAX_DEPTH:
            raise _depth_error(source)
        if len(token) > MAX_WORD_LENGTH and any(len(part.strip()) > MAX_WORD_LENGTH for part in parts):
            raise ConfigError(f"{source} is not valid TOML: a number or key has more than {MAX_WORD_LENGTH} characters")
        num_parts += len(parts) if len(parts) > 2 else 0
    if num_parts > MAX_KEY_PARTS:
        raise ConfigError(f"{source} has more than {MAX_KEY_PARTS} parts in its dotted keys")


def _check_depth(value: object, source: str, depth: int = 0) -> None:
    if isinstance(value, dict | list):
        if depth > MAX_DEPTH:
            raise _depth_error(source)
        for inner in value.values() if isinstance(value, dict) else value:
            _check_depth(inner, source, depth + 1)


def _depth_error(source: str) -> ConfigError:
    return ConfigError(f"{source} nests tables or arrays more than {MAX_DEPTH} levels deep")


def _explain(text: str, error: str) -> tuple[str, str]:
    """Return the cause and the fix of a syntax error. Neither quotes the line, since the file may be a private key."""
    lines, position = text.split("\n"), _POSITION.search(error)
    number, column = (int(position[1]), int(position[2])) if position else (len(lines), len(lines[-1]) + 1)
    line = lines[number - 1]
    character = line[column - 1 : column]
    # A string that a curly quotation mark fails to close is reported at the end of its line.
    if curly := [c for c in character or line if c in _CURLY_QUOTES]:
        return f"line {number} has the curly quotation mark {curly[0]}", 'replace it with a straight one: "'
    if character not in ("", "\t") and not " " <= character <= "~":
        name = f"U+{ord(character):04X} {unicodedata.name(character, '')}".strip()
        where = f"line {number}, column {column}"
        if character.isprintable():
            return f"{where} has the character {character} ({name})", "use only ASCII outside quotation marks"
        return f"{where} has the invisible character {name}", "delete it, or replace it with an ordinary space"
    if error.startswith(("Unescaped", "Invalid hex")):
        return error, r"put text with backslashes in single quotation marks: 'C:\data'"
    if error.startswith(("Cannot overwrite", "Cannot declare")):
        return error, "this key or table is defined twice: merge the two"
    bare = _strip_strings(line)[:1000]
    return error, next((hint for pattern, hint in _HINTS if re.search(pattern, bare)), "")
