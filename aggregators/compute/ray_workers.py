"""Ray worker pool, for updates that are too slow to aggregate on one machine.

Results are bit-identical to local ones. Workers read the update files themselves, so they need a shared file system.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

from ...errors import ConfigError, StoreError
from .workers import Span

T = TypeVar("T")

TASKS_PER_CPU = 2  # Ray tasks in flight


@dataclass(frozen=True, slots=True)
class RayWorkers:
    """Worker pool that computes blocks on a Ray cluster.

    Attributes:
        address: "auto" or "host:port", passed to ``ray.init``. None uses RAY_ADDRESS or starts a local cluster.

    Raises:
        ConfigError: Ray is not installed.
    """

    address: str | None = None

    def __post_init__(self) -> None:
        _import_ray()

    def map(self, function: Callable[[Span], T], spans: Sequence[Span]) -> Iterator[T]:
        """Yield ``function(span)`` for each span, in order. The function is sent to each machine once.

        Raises:
            StoreError: The cluster is unreachable or lost a block.
        """
        ray, in_flight = _import_ray(), deque[Any]()
        try:
            if not ray.is_initialized():
                ray.init(self.address, log_to_driver=False, configure_logging=False)
            function_ref, compute = ray.put(function), ray.remote(_compute)
            max_in_flight = TASKS_PER_CPU * max(1, int(ray.cluster_resources().get("CPU", 1)))
            for span in spans:
                in_flight.append(compute.remote(function_ref, span))
                if len(in_flight) > max_in_flight:
                    yield ray.get(in_flight.popleft())
            while in_flight:
                yield ray.get(in_flight.popleft())
        except ray.exceptions.RayTaskError as error:
            raise error.cause from None  # the function's own exception
        except (ray.exceptions.RayError, ConnectionError) as error:
            raise StoreError(
                f"the Ray cluster failed: {error}", hint="see 'ray status', then resume the run"
            ) from error


def _compute(function: Callable[[Span], T], span: Span) -> T:
    return function(span)


def _import_ray() -> Any:
    try:
        import ray
    except ImportError:
        raise ConfigError("engine 'ray' needs Ray, which is not installed", hint="pip install 'foedus[ray]'") from None
    return ray
