"""Ranks that fail together: none goes on, and none waits for one that gave up."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar, cast

import torch
import torch.distributed as dist

from ...core.files import storage_errors
from ...errors import FoedusError, StoreError

T = TypeVar("T")


class JobCancelled(Exception):
    """Raised on all ranks where work ends without a result, as some rank was asked to stop."""


def check_cancelled(asked_to_stop: bool) -> None:
    """Return on every rank if none was asked to stop. A collective, on the host.

    Raises:
        CalledOff: on every rank, if one was.
    """
    asked = torch.tensor(float(asked_to_stop))
    dist.all_reduce(asked)
    if asked:
        raise JobCancelled


def raise_on_all_ranks(error: FoedusError | None, group: dist.ProcessGroup | None = None) -> None:
    """Return on every rank if none brings an error, else raise the lowest rank's error on all of them.

    A collective over ``group`` (all ranks by default).

    Raises:
        FoedusError: of the type and with the words that the rank gave.
    """
    errors: list[FoedusError | None] = [None] * dist.get_world_size(group)
    dist.all_gather_object(errors, error, group=group)
    for found in errors:
        if found is not None:
            raise found


def run_on_all_ranks(action: Callable[[], T], doing: str, group: dist.ProcessGroup | None = None) -> T:
    """Do something on every rank. A collective.

    Raises:
        FoedusError: on every rank: the lowest rank's, where it failed on any.
        StoreError: likewise, for any other error, which says what it was met ``doing``.
    """
    result: T | None = None
    error: FoedusError | None = None
    try:
        with storage_errors(doing):
            result = action()
    except FoedusError as wrong:
        error = wrong
    except Exception as wrong:  # noqa: BLE001  (whatever a library raises; the other ranks are waiting)
        error = StoreError(f"{doing}: {type(wrong).__name__}: {wrong}")
    raise_on_all_ranks(error, group)
    return cast("T", result)


def run_on_rank_0(action: Callable[[], T], doing: str, group: dist.ProcessGroup | None = None) -> T:
    """Do something on rank 0, and give what comes of it to every rank. A collective.

    Raises:
        FoedusError: as ``together``.
    """
    first = dist.get_rank(group) == 0
    result = [run_on_all_ranks(action if first else lambda: cast("T", None), doing, group)]
    dist.broadcast_object_list(result, src=0, group=group)
    return result[0]
