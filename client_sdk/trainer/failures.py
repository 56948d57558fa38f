"""Reports of errors in task code. The server learns the kind of an error; its text may quote data and stays local."""

from __future__ import annotations

import logging
import operator
import traceback
from contextlib import suppress
from typing import Any

from ... import errors
from ...core.logs import log_event
from ...core.memory import is_out_of_memory
from ...errors import FoedusError, TaskFailed
from ..config.devices.mismatch import MISMATCH, MISMATCH_FIX, is_device_mismatch

log = logging.getLogger(__name__)

SEE_LOG = "see the site's log for details"


class WorkerTraceback(Exception):
    """The text of an error's cause in a worker process."""


def redact_error(error: BaseException, **fields: Any) -> TaskFailed:
    """Log an error of task code in detail, and return a replacement that names only its kind."""
    example = _find_example(error)
    if example is not None:
        fields["example"] = example
    if is_device_mismatch(error):
        fields["hint"] = MISMATCH_FIX
    log_event(log, "task_failed", logging.ERROR, error, **fields)
    kind = type(error).__name__
    if is_out_of_memory(error):
        kind = f"the task ran out of memory ({kind})"
    elif is_device_mismatch(error):
        return TaskFailed(f"{MISMATCH} ({kind}): {MISMATCH_FIX}; {SEE_LOG}")
    return TaskFailed(f"{kind}; {SEE_LOG}")


def encode_error(error: FoedusError) -> dict[str, str]:
    """Convert an error to JSON values. A task's own error class becomes its nearest foedus base class."""
    code = next(kind.__name__ for kind in type(error).__mro__ if kind.__module__ == errors.__name__)
    cause = "".join(traceback.format_exception(error.__cause__)) if error.__cause__ else ""
    return {"code": code, "message": str(error), "hint": error.hint, "cause": cause}


def decode_error(fields: dict[str, str]) -> FoedusError:
    """Rebuild an error from a worker."""
    error = errors.error_classes().get(fields["code"], TaskFailed)(fields["message"], hint=fields["hint"])
    error.__cause__ = WorkerTraceback(fields["cause"]) if fields["cause"] else None
    return error


def _find_example(error: BaseException) -> int | None:
    """Return the index passed to the innermost dataset's ``__getitem__`` in the traceback, if there is one."""
    found = None
    for frame, _ in traceback.walk_tb(error.__traceback__):
        code, library = frame.f_code, frame.f_globals.get("__name__", "").partition(".")[0]
        if code.co_name == "__getitem__" and code.co_argcount == 2 and library not in ("pandas", "numpy", "h5py"):
            with suppress(TypeError):
                found = operator.index(frame.f_locals.get(code.co_varnames[1]))  # type: ignore[arg-type]
    return found
