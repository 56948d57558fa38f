"""The ``--dashboard`` option of the demos."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

from ..core.output import echo
from ..errors import ConnectionFailed
from ..simulations.local import FOEDUS, LocalFederation
from ..web.serving import open_browser


class DemoDashboard:
    """A ``foedus dashboard`` process for a demo's federation, which then outlives the run."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self.link = ""

    def show(self, federation: LocalFederation, run: str) -> None:
        """Start the dashboard, print the link to a run, and open it if there is a desktop."""
        command = [*FOEDUS, "dashboard", "--json", "--operator", str(federation.operator)]
        process = federation.processes["dashboard"] = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE
        )
        assert process.stdout is not None  # noqa: S101
        with process.stdout as output:
            started = json.loads(output.readline() or "{}")
        if "data" not in started:
            raise ConnectionFailed("the dashboard did not start", hint="see its message above")
        self.link = started["data"]["url"].replace("#/runs?", f"#/runs/{run}/overview?")
        echo(f"Dashboard: {self.link}", err=True)
        if sys.stderr.isatty():
            self._stack.enter_context(open_browser(self.link))

    def keep_running(self, federation: ExitStack) -> None:
        """Take over the contexts that would stop the federation, until the user stops the dashboard."""
        self._stack.enter_context(federation.pop_all())


@contextmanager
def open_dashboard() -> Iterator[DemoDashboard]:
    """Yield a demo's dashboard. If the block succeeds, wait for SIGINT or SIGTERM before stopping the federation."""
    with ExitStack() as stack:
        yield (dashboard := DemoDashboard(stack))
        sys.stdout.flush()
        for number in (signal.SIGINT, signal.SIGTERM):
            stack.callback(signal.signal, number, signal.signal(number, signal.default_int_handler))
        with suppress(KeyboardInterrupt):
            echo(f"\nThe dashboard stays open until you press Ctrl-C: {dashboard.link}", err=True)
            while True:
                signal.pause()
