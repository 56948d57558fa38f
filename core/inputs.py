"""Read the files that users name, with size limits and errors that name the file and the fix."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

from ..errors import ConfigError

MAX_TEXT_BYTES = 1 << 20
MAX_EXPORT_BYTES = 256 << 20  # merge ledgers and saved --json output, which grow with the run

_BLOCK_BYTES = 1 << 16
_SAVE_AS_TEXT = "check that this is the right file, and save it as plain text in UTF-8"


def read_bytes(path: Path, max_bytes: int = MAX_TEXT_BYTES, *, missing: ConfigError | None = None) -> bytes:
    """Read a file or a pipe, and stop as soon as it is known to exceed ``max_bytes``.

    Raises:
        ConfigError: the file is too large, unreadable or absent; ``missing`` replaces the error for an absent file.
    """
    content = bytearray()
    try:
        with path.open("rb", buffering=0) as file:
            size = os.fstat(file.fileno()).st_size
            while size <= max_bytes and (block := file.read(_BLOCK_BYTES)):
                content += block
                size = len(content)
    except FileNotFoundError:
        raise missing or ConfigError(f"there is no file {path}") from None
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}") from None
    if size > max_bytes:
        raise ConfigError(f"{path} is larger than {max_bytes} bytes", hint="check that this is the right file")
    return bytes(content)


def read_text(
    path: Path, max_bytes: int = MAX_TEXT_BYTES, *, missing: ConfigError | None = None, lossy: bool = False
) -> str:
    """Read UTF-8, UTF-16 or UTF-32 text, drop its byte order mark and normalise its line ends.

    Legacy code pages cannot be told apart, so they are refused. Callers that need only the ASCII characters pass
    ``lossy``, which replaces undecodable bytes instead.

    Raises:
        ConfigError: as ``read_bytes``, or the file is binary or has another encoding.
    """
    content = read_bytes(path, max_bytes, missing=missing)
    encoding = json.detect_encoding(content)  # from the byte order mark, or the zero bytes of ASCII characters
    text = content.decode(encoding, "replace")
    if "\0" in text:
        raise ConfigError(f"{path} is not a text file", hint=_SAVE_AS_TEXT)
    if not lossy:
        try:
            content.decode(encoding)
        except UnicodeDecodeError as error:
            line, byte = error.object.count(b"\n", 0, error.start) + 1, error.object[error.start]
            cause = f"{path} is not {error.encoding.upper()} text: line {line} has the byte 0x{byte:02x}"
            raise ConfigError(cause, hint=_SAVE_AS_TEXT) from None
    return text.lstrip("\ufeff").replace("\r\n", "\n").replace("\r", "\n")


def read_pem(path: Path, label: str, *, missing: ConfigError | None = None) -> bytes:
    """Read a PEM file that holds a block of type ``label``, "CERTIFICATE" or "PRIVATE KEY".

    Raises:
        ConfigError: as ``read_text``, or the file has no complete block of this type.
    """
    text = read_text(path, missing=missing, lossy=True)
    if text.count(f" {label}-----") < 2:
        raise ConfigError(f"{path} is not a PEM {label.lower()}", hint="use the file that foedus wrote, unedited")
    return text.encode()


def read_json(path: Path) -> Any:
    """Read the saved output of a command's ``--json``.

    Raises:
        ConfigError: as ``read_text``, or the text is not JSON or is nested too deeply to parse.
    """
    try:
        return json.loads(read_text(path, MAX_EXPORT_BYTES))
    except RecursionError:
        raise ConfigError(f"{path} is nested too deeply") from None
    except ValueError as error:
        raise ConfigError(f"{path} is not JSON: {error}", hint="save the command's --json output unedited") from None
