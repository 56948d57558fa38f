"""Find the source of a task that is given as an object, as in a script or a notebook."""

from __future__ import annotations

import sys
import sysconfig
import traceback
from pathlib import Path

from .locate import is_library
from .snapshot import OWN_PACKAGE

_COMMANDS = Path(sysconfig.get_path("scripts"))  # an installed command, such as pytest, runs unrelated programs


def list_calling_files() -> list[str]:
    """Return the files on the call stack that belong to the user: foedus's caller, and all that are not libraries."""
    files = [
        frame.f_code.co_filename
        for frame, _ in traceback.walk_stack(sys._getframe())
        if str(frame.f_globals.get("__name__")).partition(".")[0] not in {OWN_PACKAGE, *sys.stdlib_module_names}
    ]
    return files[:1] + [file for file in files[1:] if not is_library(Path(file)) and Path(file).parent != _COMMANDS]
