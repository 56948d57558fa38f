"""Live progress display and working folder for the demos."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from rich.console import Console, Group
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from ..core.files import private_folder
from ..core.metric_direction import POOLED_PREFIX
from ..errors import ConfigError, RoundFailed
from ..protos.v1 import operations_pb2
from ..server.api.credentials import OperatorHome
from ..server.api.operator import operations
from ..server.api.results import Event, RunSummary

MAX_FAILURES = 4  # consecutive failed attempts after which a demo gives up; a deployed run would wait for days
MAX_LINES = 3  # of progress, when the output is not a terminal


@dataclass(slots=True)
class RunDisplay:
    """Live display of a run, updated from its events.

    Attributes:
        rounds: The total number of rounds.
        names: The display name of each site.
        kind: The heading of the site column, such as "hospital".
    """

    rounds: int
    names: Mapping[str, str]
    kind: str
    sites: dict[str, str] = field(init=False)
    round: int = 0
    phase: str = "waiting for the sites"
    losses: dict[str, float] = field(default_factory=dict)
    metrics: Mapping[str, float] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.sites = dict.fromkeys(self.names, "starting")

    def update(self, event: Event) -> None:
        """Apply one event."""
        self.round = max(self.round, event.round)
        match event.name:
            case "site_connected":
                self.sites[event.site] = "connected"
            case "site_disconnected":
                self.sites[event.site] = "disconnected"
            case "round_opened":
                self.phase = "training"
                self.sites = dict.fromkeys(self.sites, "training")
            case "update_accepted" | "model_trained":
                self.sites[event.site] = "delivered"
                if "loss" in event.metrics:  # secure aggregation and DP-SGD hide it
                    self.losses[event.site] = event.metrics["loss"]
            case "round_closed":
                self.phase = "aggregating"
            case "round_committed":
                self.phase = "evaluating"
                self.sites = dict.fromkeys(self.sites, "evaluating")
            case "round_evaluated" if event.metrics:  # an asynchronous run does not evaluate every model
                self.metrics = dict(event.metrics)

    def render(self) -> Group:
        """Render the status line, progress bar and site table."""
        sites = Table(box=None, padding=(0, 2))
        for heading in (self.kind, "state", "training loss" if self.losses else ""):
            sites.add_column(heading)
        for site, state in self.sites.items():
            loss = self.losses.get(site)
            sites.add_row(self.names[site], state, "" if loss is None else f"{loss:.3f}")
        head = Text(f"round {self.round}/{self.rounds}  {self.phase}  {_format_metrics(self.metrics)}")
        bar = Table.grid()  # a bar alone would not end its line
        bar.add_row(ProgressBar(total=self.rounds, completed=self.round, width=60))
        return Group(head, bar, sites)


async def watch(operator: Path, id: str, progress: RunDisplay, console: Console) -> RunSummary:
    """Display a run until it ends and return its final state. Raises ``RoundFailed`` unless it finished."""
    failures, num_lines = 0, 0
    async with operations(OperatorHome(operator)) as stub:
        with Live(console=console, auto_refresh=False, transient=True) as live:
            async for event in stub.WatchRun(operations_pb2.RunRequest(run=id)):
                progress.update(event)
                failures = 0 if event.name == "round_closed" else failures + ("; retry " in event.detail)
                if failures >= MAX_FAILURES:
                    raise RoundFailed(f"the run keeps failing: {event.detail}")
                due = MAX_LINES * event.round // progress.rounds
                if console.is_terminal:
                    live.update(progress.render(), refresh=True)
                elif event.name == "round_evaluated" and event.metrics and due > num_lines:
                    console.print(f"round {event.round}/{progress.rounds}  {_format_metrics(event.metrics)}")
                    num_lines = due
        finished = await stub.ShowRun(operations_pb2.RunRequest(run=id))
    if finished.state != "finished":
        raise RoundFailed(f"the run {finished.state}: {finished.reason}")
    return finished


@contextmanager
def open_demo_folder(keep: Path | None, prefix: str) -> Iterator[Path]:
    """Yield a folder for homes and logs: the new folder ``keep``, or else a temporary one."""
    if keep is None:
        with tempfile.TemporaryDirectory(prefix=prefix) as folder:
            yield Path(folder)
        return
    if keep.exists():
        raise ConfigError(f"{keep} exists already", hint="pass a new folder to --keep")
    yield private_folder(keep)


def _format_metrics(metrics: Mapping[str, float]) -> str:
    names = sorted(name for name in metrics if not name.startswith(POOLED_PREFIX))
    return "  ".join(f"{name} {metrics[name]:.3f}" for name in names)
