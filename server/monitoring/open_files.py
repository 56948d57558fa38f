"""The process's limit on open files, which bounds the number of sites that a server can serve."""

from __future__ import annotations

import logging
import resource
from contextlib import suppress

from ...core.logs import log_event

log = logging.getLogger(__name__)

FILES_PER_SITE = 3  # its connection, an upload and a download
RELAY_FILES = 2  # more for a tunnelled connection: the WebSocket, and the relay's end of the one to gRPC
OTHER_FILES = 256
MACOS_OPEN_MAX = 10_240  # macOS reports no hard limit, but may reject a soft limit above this


def raise_open_file_limit() -> None:
    """Raise the soft limit, which is often 1,024, to the hard limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for limit in (hard, max(soft, MACOS_OPEN_MAX)):
        with suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
            return


def warn_if_too_few_files(num_sites: int, *, is_tunnelled: bool = False) -> None:
    """Log a warning if this many sites may exhaust the limit."""
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    needed = (FILES_PER_SITE + RELAY_FILES * is_tunnelled) * num_sites + OTHER_FILES
    if 0 <= limit < needed:
        hint = "raise the hard limit (LimitNOFILE under systemd, --ulimit nofile under Docker) and restart the server"
        log_event(log, "open_file_limit_low", logging.WARNING, limit=limit, needed=needed, sites=num_sites, hint=hint)
