"""Find the source of a task that is given as an object, as in a script or a notebook."""

from __future__ import annotations

import linecache
import sys
import sysconfig
import traceback
from dataclasses import dataclass, field, replace
from itertools import islice
from pathlib import Path
from types import FrameType

from .locate import is_library
from .snapshot import OWN_PACKAGE

_COMMANDS = Path(sysconfig.get_path("scripts"))  # an installed command, such as pytest, runs unrelated programs


@dataclass(frozen=True, slots=True)
class CallSite:
    """A call in the user's code, identified by the line and column at which it ends."""

    file: str
    source: str = field(repr=False)
    end: tuple[int | None, int | None]


def list_call_sites() -> tuple[CallSite, ...]:
    """Return the running calls in the user's files, innermost first, with their source before any edit."""
    sites = []
    for frame in _list_user_frames():
        file = frame.f_code.co_filename
        linecache.checkcache(file)
        _, line, _, column = next(islice(frame.f_code.co_positions(), frame.f_lasti // 2, None))
        sites.append(CallSite(file, "".join(linecache.getlines(file)), (line, column)))
    return tuple(sites)


def is_replaced_by_user() -> bool:
    """Return whether the user's code is calling ``dataclasses.replace``, and so may be giving a task new functions."""
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    return any(one.f_code is replace.__code__ and one.f_back in _list_user_frames()[:1] for one in frames)


def _list_user_frames() -> list[FrameType]:
    """Return the frame of foedus's caller, and the outer ones that are not in libraries."""
    frames = [
        frame
        for frame, _ in traceback.walk_stack(sys._getframe())
        if str(frame.f_globals.get("__name__")).partition(".")[0] not in {OWN_PACKAGE, *sys.stdlib_module_names}
    ]
    outer = {frame: Path(frame.f_code.co_filename) for frame in frames[1:]}
    return frames[:1] + [frame for frame, path in outer.items() if not is_library(path) and path.parent != _COMMANDS]
