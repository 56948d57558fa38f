"""Watches a training: rates of every step, a closer look at some, alerts, and advice how to divide the work."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from math import ceil
from statistics import median

import torch
import torch.distributed as dist

from ....core.logs import log_event
from ....errors import FoedusError
from ...cluster_settings import ObserveSettings, ParallelLayout
from .adapt import MeasuredStep, advise, initial_advice
from .breakdown import Breakdown, profile_step
from .comparison import Alert, RankStep, data_share, find_alerts, imbalance, waiting_share
from .devices import free_bytes, gpu_share, memory_bytes
from .observe import Advice, StepReport
from .sinks import Observation, Sink

log = logging.getLogger(__name__)

MEDIAN_WINDOW = 1000  # of which the median is a typical step
MEASURED_STEPS = 3  # looked at before any advice


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """What is trained.

    Attributes:
        layout: over the ranks.
        device: of this rank.
        micro_batch_size: examples in a micro-batch.
        gradient_bytes: of all gradients that this rank can have to keep.
        flops_per_example: of the model in a step, if known; ``peak_flops`` of one device likewise.
        tokens_per_example: if examples are sequences of tokens.
    """

    layout: ParallelLayout
    device: torch.device
    micro_batch_size: int
    gradient_bytes: float
    flops_per_example: float | None = None
    peak_flops: float | None = None
    tokens_per_example: float | None = None


@dataclass(slots=True)
class TrainingMonitor:
    """An ``Observer`` for every rank; rank 0 keeps the record.

    Attributes:
        watched: what is trained.
        settings: how closely.
        sinks: where it writes; on rank 0 alone.
    """

    workload: Workload
    settings: ObserveSettings
    sinks: Sequence[Sink] = ()
    _next: int = field(init=False)
    _present: Advice = field(init=False)
    _seen: list[MeasuredStep] = field(default_factory=list, init=False)
    _breakdown: Breakdown | None = field(default=None, init=False)
    _examples: int = field(default=0, init=False)
    _seconds: float = field(default=0.0, init=False)
    _steps: int = field(default=0, init=False)
    _latest: deque[float] = field(default_factory=lambda: deque(maxlen=MEDIAN_WINDOW), init=False)
    _told: frozenset[str] = field(default=frozenset(), init=False)
    _compared: dict[str, float] = field(default_factory=dict, init=False)

    def __post_init__(self) -> None:
        self._next = self.settings.every_steps
        self._present = initial_advice(self.workload.layout.dp)

    @contextmanager
    def observe_step(self, _step: int) -> Iterator[None]:
        """As ``Observer``."""
        if self._steps + 1 < self._next:
            yield
            return
        with profile_step(self.workload.device) as found:
            yield
        self._breakdown = found.breakdown

    def on_step_end(self, report: StepReport) -> Advice | None:
        """As ``Observer``."""
        self._steps += 1
        self._examples += report.num_examples
        self._seconds += report.seconds
        self._latest.append(report.seconds)
        numbers = self._rates(report.num_examples, report.seconds) | {
            "loss": report.loss,
            "learning_rate": report.learning_rate,
            "data_share": report.data_seconds / report.seconds if report.seconds else 0.0,
        }
        if report.gradient_norm is not None:
            numbers["gradient_norm"] = report.gradient_norm
        if self._breakdown is None:
            self._record(Observation(step=report.step, numbers=numbers))
            return None
        ranks = _gathered(self._own(self._breakdown, report))
        self._breakdown = None
        self._next = self._steps + self._pause(ranks)
        self._compared = {
            "waiting_share": waiting_share(ranks),
            "data_share": data_share(ranks),
            "imbalance": imbalance(ranks),
        }
        found = find_alerts(ranks, self.settings.straggler_ratio)
        texts = tuple(alert.text for alert in found)
        self._record(Observation(step=report.step, numbers=numbers | self._compared, ranks=ranks, alerts=texts))
        self._alert(found, report.step)
        return self._advice(ranks, report) if self.settings.adapt else None

    def summary(self) -> Mapping[str, float]:
        """What the server is told of the round, if the site wants that: mean rates, a typical step, and shares as they
        were last compared."""
        if not self._seconds or not self.settings.tell_server:
            return {}
        rates = self._rates(self._examples, self._seconds) | {"step_seconds": median(self._latest)}
        return rates | self._compared

    def close(self) -> None:
        """There are no more steps."""
        for sink in self.sinks:
            _done(sink.close)

    def _rates(self, num_examples: int, seconds: float) -> dict[str, float]:
        if not seconds:
            return {}
        rates = {"step_seconds": seconds, "examples_per_second": num_examples / seconds}
        if self.workload.tokens_per_example:
            rates["tokens_per_second"] = rates["examples_per_second"] * self.workload.tokens_per_example
        if self.workload.flops_per_example and self.workload.peak_flops:
            reached = rates["examples_per_second"] * self.workload.flops_per_example
            rates["flops_utilisation"] = reached / (self.workload.peak_flops * self.workload.layout.num_ranks)
        return rates

    def _own(self, breakdown: Breakdown, report: StepReport) -> RankStep:
        device = self.workload.device
        return RankStep(
            own_seconds=max(0.0, breakdown.whole - breakdown.waiting - report.data_seconds),
            waiting_seconds=breakdown.waiting,
            hidden_seconds=breakdown.hidden,
            data_seconds=report.data_seconds,
            overhead_seconds=breakdown.overhead,
            memory_bytes=memory_bytes(device),
            free_bytes=free_bytes(device),
            gpu_share=gpu_share(device),
        )

    def _pause(self, ranks: Sequence[RankStep]) -> int:
        """Steps until the next close look: the same on all ranks, as it follows from what all of them know."""
        costs = max(rank.overhead_seconds for rank in ranks)
        step = min(r.own_seconds + r.waiting_seconds + r.data_seconds for r in ranks)
        return max(self.settings.every_steps, ceil(costs / (self.settings.max_overhead * step)) if step else 0)

    def _advice(self, ranks: tuple[RankStep, ...], report: StepReport) -> Advice | None:
        num_micro_batches = ceil(report.num_examples / self.workload.micro_batch_size)
        self._seen.append(MeasuredStep(num_micro_batches, ranks))
        if len(self._seen) < MEASURED_STEPS:
            return None
        advice = advise(self._seen, self.workload.layout, self._present, self.workload.gradient_bytes)
        self._seen.clear()
        if advice is not None:
            self._present = advice
            if _is_first():
                log_event(log, "work_divided_anew", step=report.step, reason=advice.reason)
        return advice

    def _alert(self, found: Sequence[Alert], step: int) -> None:
        """Log what was not so the last time."""
        if _is_first():
            for alert in found:
                if alert.kind not in self._told:
                    log_event(log, "training_slowed", logging.WARNING, step=step, reason=alert.text)
        self._told = frozenset(alert.kind for alert in found)

    def _record(self, seen: Observation) -> None:
        self.sinks = [sink for sink in self.sinks if _done(partial(sink.write, seen))]


def _done(write: Callable[[], None]) -> bool:
    """Whether a sink could be written; training goes on without it."""
    try:
        write()
    except FoedusError as error:
        log_event(log, "observation_lost", logging.WARNING, error)
        return False
    return True


def _is_first() -> bool:
    return dist.get_rank() == 0


def _gathered(own: RankStep) -> tuple[RankStep, ...]:
    """What every rank measured, in order of rank; every rank calls it."""
    table = torch.zeros(dist.get_world_size(), len(own.numbers()), dtype=torch.float64)
    table[dist.get_rank()] = torch.tensor(own.numbers(), dtype=torch.float64)
    dist.all_reduce(table)
    return tuple(RankStep.from_numbers(numbers) for numbers in table.tolist())
