"""Stack dumps of supervised processes that crash or hang."""

from __future__ import annotations

import faulthandler
import signal

# Training code often handles SIGUSR1 and SIGUSR2 itself, so prefer a real-time signal.
DUMP_SIGNAL = int(signal.SIGRTMIN + 7 if hasattr(signal, "SIGRTMIN") else signal.SIGUSR2)


def dump_stacks_on_signal(descriptor: int) -> None:
    """Write the stacks of all threads to ``descriptor`` on ``DUMP_SIGNAL``, even if the interpreter is blocked."""
    faulthandler.register(DUMP_SIGNAL, file=descriptor, all_threads=True)
