"""Forward a worker's foedus log records to the site, whose handlers then write them."""

from __future__ import annotations

import logging
import os
from contextlib import suppress

from ...core.logs import JsonLines, render_record
from .channel import Channel, Message


class ForwardingHandler(logging.Handler):
    """A handler that sends redacted records over the channel. In a forked child it writes to stderr instead."""

    def __init__(self, channel: Channel) -> None:
        super().__init__()
        self._channel, self._pid = channel, os.getpid()
        self._fallback = logging.StreamHandler()
        self._fallback.setFormatter(JsonLines())

    def attach(self) -> None:
        """Receive all foedus records. ``logging.config.dictConfig`` in task code disables the existing loggers."""
        logger = logging.getLogger("foedus")
        logger.addHandler(self)
        logger.propagate = False
        for name, other in list(logger.manager.loggerDict.items()):
            if name.partition(".")[0] == "foedus" and isinstance(other, logging.Logger):
                other.disabled = False

    def emit(self, record: logging.LogRecord) -> None:
        if os.getpid() != self._pid:
            self._fallback.emit(record)
            return
        with suppress(OSError):  # the site has gone
            self._channel.send({"log": render_record(record)})


def replay_record(attributes: Message) -> None:
    """Pass a forwarded record to this process's handlers."""
    record = logging.makeLogRecord(attributes)
    logger = logging.getLogger(record.name)
    if logger.isEnabledFor(record.levelno):
        logger.handle(record)
