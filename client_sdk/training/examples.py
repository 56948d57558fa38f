"""Read a dataset's examples so that a failure names the index of the example."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Literal

# When to use a dataset's ``__getitems__``: never, only if it returns a list of examples, or whatever it returns.
BatchedReads = Literal["never", "lists", "always"]

_watchers: list[Callable[[int | None], None]] = []


@dataclass(eq=False, repr=False)
class CheckedExamples:
    """A dataset whose examples count as unreadable if ``accepts(index, example)`` is false. See ``PeopleCache``."""

    dataset: Any
    accepts: Callable[[int, Any], bool] | None = None

    @property
    def source_rows(self) -> Any:
        """The dataset, for ``locate_examples``."""
        return self.dataset

    def __len__(self) -> int:
        return len(self.dataset)

    def __getitem__(self, index: int) -> Any:
        example = self.dataset[index]
        if self.accepts is None:
            return example
        if not self.accepts(int(index), example):
            raise LookupError("the example's person has changed since the IDs were read")
        return example


def watch_reads(watcher: Callable[[int | None], None]) -> None:
    """Call ``watcher`` with the index before each read and with None after it, to locate a crash or a hang."""
    _watchers.append(watcher)


def forget_watchers() -> None:
    """Remove the watchers that a forked process has inherited."""
    _watchers.clear()


def read_examples(examples: Any, indices: Sequence[Any], batched: BatchedReads) -> Any:
    """Return the examples at ``indices``, as the argument of a collate function."""
    if batched != "never" and _has_batched_reads(examples):
        try:
            together = examples.__getitems__(list(indices))
        except Exception as error:
            error.add_note(f"while reading the examples at indices {list(indices)}")
            raise
        if batched == "always" or (isinstance(together, list) and len(together) == len(indices)):
            return together
    return [read_example(examples, index) for index in indices]


def _has_batched_reads(examples: Any) -> bool:
    """Return whether ``__getitems__`` exists and does not bypass a ``__getitem__`` that a subclass overrides."""
    for kind in type(examples).__mro__:
        if vars(kind).get("__getitems__"):
            is_subset = (kind.__module__, kind.__name__) == ("torch.utils.data.dataset", "Subset")
            return not is_subset or _has_batched_reads(examples.dataset)
        if "__getitem__" in vars(kind):
            return False
    return False


def read_example(examples: Any, index: Any) -> Any:
    """Return ``examples[index]``. An exception gets a note with the index, which appears in its traceback only."""
    for watcher in _watchers:
        watcher(index if isinstance(index, int) else None)  # a sampler may yield other keys
    try:
        return examples[index]
    except Exception as error:
        error.add_note(f"while reading the example at index {index}")
        raise
    finally:
        for watcher in _watchers:
            watcher(None)
