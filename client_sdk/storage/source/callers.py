"""Find the source of a task that is given as an object, as in a script or a notebook."""

from __future__ import annotations

import linecache
import sys
import traceback
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from ....errors import ConfigError
from .importer import find_loaded_code
from .locate import is_library
from .snapshot import OWN_PACKAGE, read_code


def list_calling_files() -> list[str]:
    """Return the files on the call stack that belong to the user: foedus's caller, and all that are not libraries."""
    files = [
        frame.f_code.co_filename
        for frame, _ in traceback.walk_stack(sys._getframe())
        if str(frame.f_globals.get("__name__")).partition(".")[0] not in {OWN_PACKAGE, *sys.stdlib_module_names}
    ]
    return files[:1] + [file for file in files[1:] if not is_library(Path(file))]


def read_sources(files: Iterable[str]) -> list[bytes]:
    """Return the content of the files and of the local modules that they import. A site reads what it has loaded."""
    sources: list[bytes] = []
    for file in files:
        with suppress(ConfigError):
            code = find_loaded_code(Path(file)) or read_code(file, Path())
            sources += [one.content for one in code.files.values() if one.content]
            continue
        cells = {name: one[2] for name, one in list(linecache.cache.items()) if len(one) == 4 and one[1] is None}
        if file in cells:  # a notebook keeps its cells in this cache, without a modification time
            sources += ["".join(lines).encode() for lines in cells.values()]
    return list(dict.fromkeys(sources))
