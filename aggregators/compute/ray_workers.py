"""Ray worker pool, for updates that are too slow to aggregate on one machine.

Results are bit-identical to local ones. Workers need no shared file system: they read from the object store, and
get everything else through Ray.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

from ...core.logs import log_event
from ...core.ray_start import quiet_ray_start
from ...errors import ConfigError, StoreError
from .object_ranges import ObjectLink, ReadFailure
from .shipping import Part, Shipment, ShippedFunction
from .workers import Span, Threads

log = logging.getLogger(__name__)
T = TypeVar("T")

TASKS_PER_CPU = 2  # Ray tasks in flight
MAX_BYTES_IN_FLIGHT = 256 << 20  # of the values that travel through Ray


@dataclass(frozen=True, slots=True)
class RayWorkers:
    """Worker pool that computes blocks on a Ray cluster.

    Attributes:
        address: "auto" or "host:port", passed to ``ray.init``. None uses RAY_ADDRESS or starts a local cluster.
        link: Returns access to the objects that hold some of the given files.

    Raises:
        ConfigError: Ray is not installed.
    """

    address: str | None = None
    link: Callable[[set[Path]], Mapping[Path, ObjectLink]] | None = field(default=None, compare=False, repr=False)

    def __post_init__(self) -> None:
        _import_ray()

    def map(self, function: Callable[[Span], T], spans: Sequence[Span]) -> Iterator[T]:
        """Yield ``function(span)`` for each span, in order. The function is sent to each machine once.

        If a worker cannot read an object, or finds it damaged, the remaining inputs come from the local files.

        Raises:
            StoreError: The cluster is unreachable or lost a block.
        """
        ray = _import_ray()
        try:
            if not ray.is_initialized():
                with quiet_ray_start():
                    ray.init(self.address, log_to_driver=False, configure_logging=False)
            yield from _Pass(ray, Shipment(function, ray.cloudpickle.CloudPickler, self.link)).run(spans)
        except ray.exceptions.RayTaskError as error:
            raise error.cause from None  # the function's own exception
        except (ray.exceptions.RayError, ConnectionError) as error:
            raise StoreError(
                f"the Ray cluster failed: {error}", hint="see 'ray status', then resume the run"
            ) from error


class _Pass:
    """One pass of a function over its spans."""

    def __init__(self, ray: Any, shipment: Shipment) -> None:
        self._ray, self._shipment, self._use_links = ray, shipment, True
        self._function, self._compute = ray.put(shipment.function), ray.remote(_compute)

    def run(self, spans: Sequence[Span]) -> Iterator[Any]:
        max_tasks = TASKS_PER_CPU * max(1, int(self._ray.cluster_resources().get("CPU", 1)))
        in_flight, num_bytes = deque[tuple[Span, Any, int]](), 0
        for span, parts in zip(spans, Threads().map(self._pack, spans), strict=True):
            size = sum(part.nbytes for part in parts if not isinstance(part, tuple))
            in_flight.append((span, self._compute.remote(self._function, span, parts), size))
            num_bytes += size
            while len(in_flight) > max_tasks or (num_bytes > MAX_BYTES_IN_FLIGHT and len(in_flight) > 1):
                oldest, task, size = in_flight.popleft()
                num_bytes -= size
                yield self._collect(oldest, task)
        for span, task, _ in in_flight:
            yield self._collect(span, task)

    def _pack(self, span: Span) -> list[Part]:
        return self._shipment.pack(span, use_links=self._use_links)

    def _collect(self, span: Span, task: Any) -> Any:
        result = self._ray.get(task)
        if not isinstance(result, ReadFailure):
            return result
        if self._use_links:
            self._use_links = False
            hint = "the server sends its own copy through Ray; check that the Ray nodes reach the object store"
            log_event(log, "worker_read_failed", logging.WARNING, cause=result.reason, hint=hint)
        return self._ray.get(self._compute.remote(self._function, span, self._pack(span)))


def _compute(function: ShippedFunction, span: Span, parts: Sequence[Part]) -> Any:
    return function.run(span, parts)


def _import_ray() -> Any:
    try:
        import ray
    except ImportError:
        raise ConfigError("engine 'ray' needs Ray, which is not installed", hint="pip install 'foedus[ray]'") from None
    return ray
