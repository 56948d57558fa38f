"""Cooperative scheduling of computations that wait for messages.

A computation is a generator that yields after sending the messages of a step and before receiving those of its peers.
The schedule does not depend on timing. All members therefore take the steps of all blocks in the same order, and one
ordered link per peer and one sequential keystream per key serve a whole job.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Sequence
from itertools import islice
from typing import Final, NamedTuple, TypeAlias, TypeVar

T = TypeVar("T")
Steps: TypeAlias = Generator[None, None, T]

# Blocks that are interleaved, so that one block's computation overlaps with the others' transfers.
BLOCKS_IN_FLIGHT: Final = 2
MAX_BLOCKS_IN_FLIGHT: Final = 4  # of one section


class Pace(NamedTuple):
    """The network, as far as the choice of circuits depends on it. Wrong values only cost time.

    Attributes:
        step_bytes: The bytes that a member can send while one message is under way.
        is_distant: Whether that delay is long enough to pay for the messages of more than two blocks in flight.
    """

    step_bytes: int = 0
    is_distant: bool = True


def interleave(
    computations: Iterable[Steps[T]], num_in_flight: int, take: Callable[[T], object] = lambda _: None
) -> Steps[None]:
    """Advance up to ``num_in_flight`` computations in turn, and pass their results to ``take`` as they finish.

    Computations that have the same number of steps finish in their original order. None may have sent anything yet.
    """
    waiting = iter(computations)
    running = list(islice(waiting, num_in_flight))
    while running:
        turn, running = running, []
        for steps in turn:
            try:
                next(steps)
            except StopIteration as finished:
                take(finished.value)
            else:
                running.append(steps)
                continue
            running.extend(islice(waiting, 1))
        if running:
            yield


def gather(computations: Sequence[Steps[T]]) -> Steps[list[T]]:
    """Advance all computations together, and return their results in the original order."""
    results: dict[int, T] = {}

    def run(index: int) -> Steps[None]:
        results[index] = yield from computations[index]

    yield from interleave(map(run, range(len(computations))), len(computations))
    return [results[index] for index in sorted(results)]


def finish(steps: Steps[T]) -> T:
    """Run one computation to its end."""
    while True:
        try:
            next(steps)
        except StopIteration as finished:
            result: T = finished.value
            return result
