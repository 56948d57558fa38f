"""Where observations of a training go: JSON lines, a file for Prometheus, TensorBoard; all bounded."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

from ....core.files import storage_errors, write
from ....errors import ConfigError
from .comparison import RankStep

MAX_BYTES = 8 << 20
PROMETHEUS_SECONDS = 5.0
PREFIX = "foedus_cluster_"


@dataclass(frozen=True, slots=True, kw_only=True)
class Observation:
    """What is known of one step.

    Attributes:
        step: how many are done.
        numbers: by name, such as loss; ``docs/cluster.md`` lists them.
        ranks: what each rank measured, in the steps in which they compared.
        alerts: sentences.
    """

    step: int
    numbers: Mapping[str, float]
    ranks: tuple[RankStep, ...] = ()
    alerts: tuple[str, ...] = ()


class Sink(Protocol):
    """Takes note of observations."""

    def write(self, seen: Observation) -> None:
        """One more.

        Raises:
            StoreError: it could not be written.
        """
        ...

    def close(self) -> None:
        """There are no more."""
        ...


@dataclass(frozen=True, slots=True)
class JsonLines:
    """One object a line; a file that is full becomes ``NAME.1``, in the place of an older one."""

    path: Path
    max_bytes: int = MAX_BYTES

    def write(self, seen: Observation) -> None:
        """Append a line."""
        line: dict[str, Any] = {"step": seen.step, **seen.numbers}
        if seen.ranks:
            names = RankStep.names()
            line["ranks"] = [dict(zip(names, rank.numbers(), strict=True)) for rank in seen.ranks]
        if seen.alerts:
            line["alerts"] = list(seen.alerts)
        with storage_errors(f"writing {self.path}"):
            with open(self.path, "a", encoding="utf-8") as file:
                file.write(json.dumps(line) + "\n")
                full = file.tell() >= self.max_bytes
            if full:
                os.replace(self.path, self.path.with_name(f"{self.path.name}.1"))

    def close(self) -> None:
        """Every line is written already."""


@dataclass(slots=True)
class PrometheusFile:
    """The newest numbers, for node_exporter's textfile collector; the file is replaced whole, every few seconds.

    Attributes:
        path: its name ends with ``.prom``.
        labels: of every number, such as the task.
        clock: seconds.
    """

    path: Path
    labels: Mapping[str, str]
    clock: Callable[[], float] = time.monotonic
    _ranks: tuple[RankStep, ...] = field(default=(), init=False)
    _newest: Observation | None = field(default=None, init=False)
    _written: float = field(default=float("-inf"), init=False)

    def write(self, seen: Observation) -> None:
        """Keep it, and replace the file if it is old."""
        self._newest, self._ranks = seen, seen.ranks or self._ranks
        if self.clock() - self._written >= PROMETHEUS_SECONDS:
            self._replace()

    def close(self) -> None:
        """Leave the last numbers."""
        self._replace()

    def _replace(self) -> None:
        if self._newest is None:
            return
        self._written = self.clock()
        write(self.path, "".join(self._lines(self._newest)), durable=False)

    def _lines(self, seen: Observation) -> Iterator[str]:
        for name, value in {"step": float(seen.step), **seen.numbers}.items():
            yield f"# TYPE {PREFIX}{name} gauge\n{PREFIX}{name}{_labels(self.labels)} {value!r}\n"
        for place, name in enumerate(RankStep.names() if self._ranks else ()):
            yield f"# TYPE {PREFIX}rank_{name} gauge\n"
            for number, rank in enumerate(self._ranks):
                labels = _labels({**self.labels, "rank": str(number)})
                yield f"{PREFIX}rank_{name}{labels} {rank.numbers()[place]!r}\n"


@dataclass(frozen=True, slots=True)
class TensorBoard:
    """Scalars in a folder that ``tensorboard --logdir`` shows."""

    writer: Any

    @staticmethod
    def open(folder: Path) -> TensorBoard:
        """A new run in ``folder``.

        Raises:
            ConfigError: tensorboard is not installed.
        """
        try:
            from torch.utils.tensorboard import SummaryWriter
        except ImportError:
            raise ConfigError(
                "cluster.observe.tensorboard names a folder, but tensorboard is not installed here",
                hint="pip install tensorboard, or remove the key from site.toml",
            ) from None
        return TensorBoard(SummaryWriter(str(folder)))

    def write(self, seen: Observation) -> None:
        """Add the numbers, and each rank's."""
        with storage_errors("writing for tensorboard"):
            for name, value in seen.numbers.items():
                self.writer.add_scalar(name, value, seen.step)
            for number, rank in enumerate(seen.ranks):
                for name, value in zip(RankStep.names(), rank.numbers(), strict=True):
                    self.writer.add_scalar(f"rank_{number}/{name}", value, seen.step)

    def close(self) -> None:
        """Flush."""
        with storage_errors("writing for tensorboard"):
            self.writer.close()


def _labels(labels: Mapping[str, str]) -> str:
    def escaped(value: str) -> str:
        return value.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")

    pairs = ",".join(f'{name}="{escaped(value)}"' for name, value in labels.items())
    return f"{{{pairs}}}" if pairs else ""
