"""Training monitor: records throughput, profiles occasional steps, raises alerts and balances load."""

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

MEDIAN_WINDOW = 1000  # recent steps used for the median step time
MEASURED_STEPS = 3  # profiled steps required before giving advice


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """Static description of the monitored training job.

    Attributes:
        gradient_bytes: Size of this rank's gradients when unsharded.
        flops_per_example: Forward plus backward FLOPs, if known.
        peak_flops: Peak FLOP/s of one device, if known.
        tokens_per_example: Sequence length, if the examples are token sequences.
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
    """An ``Observer`` that monitors training. Every rank has one, but only rank 0 has ``sinks``."""

    workload: Workload
    settings: ObserveSettings
    sinks: Sequence[Sink] = ()
    _next_profile: int = field(init=False)
    _current_advice: Advice = field(init=False)
    _profiled_steps: list[MeasuredStep] = field(default_factory=list, init=False)
    _breakdown: Breakdown | None = field(default=None, init=False)
    _examples: int = field(default=0, init=False)
    _seconds: float = field(default=0.0, init=False)
    _steps: int = field(default=0, init=False)
    _step_times: deque[float] = field(default_factory=lambda: deque(maxlen=MEDIAN_WINDOW), init=False)
    _active_alerts: frozenset[str] = field(default=frozenset(), init=False)
    _comparison: dict[str, float] = field(default_factory=dict, init=False)

    def __post_init__(self) -> None:
        self._next_profile = self.settings.every_steps
        self._current_advice = initial_advice(self.workload.layout.dp)

    @contextmanager
    def observe_step(self, _step: int) -> Iterator[None]:
        """Profile the step if one is due."""
        if self._steps + 1 < self._next_profile:
            yield
            return
        with profile_step(self.workload.device) as profile:
            yield
        self._breakdown = profile.breakdown

    def on_step_end(self, report: StepReport) -> Advice | None:
        """Record the step's metrics. After a profiled step, also compare the ranks and maybe rebalance their work."""
        self._steps += 1
        self._examples += report.num_examples
        self._seconds += report.seconds
        self._step_times.append(report.seconds)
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
        ranks = _all_gather(self._measure_rank(self._breakdown, report))
        self._breakdown = None
        self._next_profile = self._steps + self._profile_interval(ranks)
        self._comparison = {
            "waiting_share": waiting_share(ranks),
            "data_share": data_share(ranks),
            "imbalance": imbalance(ranks),
        }
        alerts = find_alerts(ranks, self.settings.straggler_ratio)
        texts = tuple(alert.text for alert in alerts)
        self._record(Observation(step=report.step, numbers=numbers | self._comparison, ranks=ranks, alerts=texts))
        self._alert(alerts, report.step)
        return self._advise(ranks, report) if self.settings.adapt else None

    def summary(self) -> Mapping[str, float]:
        """Return the throughput, step time and rank balance to report to the server, if ``tell_server`` allows it."""
        if not self._seconds or not self.settings.tell_server:
            return {}
        rates = self._rates(self._examples, self._seconds) | {"step_seconds": median(self._step_times)}
        return rates | self._comparison

    def close(self) -> None:
        """Close the sinks."""
        for sink in self.sinks:
            _try_write(sink.close)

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

    def _measure_rank(self, breakdown: Breakdown, report: StepReport) -> RankStep:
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

    def _profile_interval(self, ranks: Sequence[RankStep]) -> int:
        """Return the steps until the next profile. All ranks agree, because it depends only on gathered values."""
        costs = max(rank.overhead_seconds for rank in ranks)
        step = min(r.own_seconds + r.waiting_seconds + r.data_seconds for r in ranks)
        return max(self.settings.every_steps, ceil(costs / (self.settings.max_overhead * step)) if step else 0)

    def _advise(self, ranks: tuple[RankStep, ...], report: StepReport) -> Advice | None:
        num_micro_batches = ceil(report.num_examples / self.workload.micro_batch_size)
        self._profiled_steps.append(MeasuredStep(num_micro_batches, ranks))
        if len(self._profiled_steps) < MEASURED_STEPS:
            return None
        advice = advise(self._profiled_steps, self.workload.layout, self._current_advice, self.workload.gradient_bytes)
        self._profiled_steps.clear()
        if advice is not None:
            self._current_advice = advice
            if _is_rank_0():
                log_event(log, "work_divided_anew", step=report.step, reason=advice.reason)
        return advice

    def _alert(self, alerts: Sequence[Alert], step: int) -> None:
        """Log the alerts that were absent from the previous profiled step."""
        if _is_rank_0():
            for alert in alerts:
                if alert.kind not in self._active_alerts:
                    log_event(log, "training_slowed", logging.WARNING, step=step, reason=alert.text)
        self._active_alerts = frozenset(alert.kind for alert in alerts)

    def _record(self, observation: Observation) -> None:
        self.sinks = [sink for sink in self.sinks if _try_write(partial(sink.write, observation))]


def _try_write(write: Callable[[], None]) -> bool:
    """Write to a sink and return True on success. A failure is logged and does not stop training."""
    try:
        write()
    except FoedusError as error:
        log_event(log, "observation_lost", logging.WARNING, error)
        return False
    return True


def _is_rank_0() -> bool:
    return dist.get_rank() == 0


def _all_gather(own: RankStep) -> tuple[RankStep, ...]:
    """Gather every rank's measurements in rank order. Collective."""
    table = torch.zeros(dist.get_world_size(), len(own.numbers()), dtype=torch.float64)
    table[dist.get_rank()] = torch.tensor(own.numbers(), dtype=torch.float64)
    dist.all_reduce(table)
    return tuple(RankStep.from_numbers(numbers) for numbers in table.tolist())
