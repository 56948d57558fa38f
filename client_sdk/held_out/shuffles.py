"""Make a split that a task's data functions cut from their own shuffle compatible with DP.

At a site, such functions run under a secret seed. The sizes of the sets are still fixed, so another record takes the
place of a removed one. Private releases therefore use a random number of each set's records, which makes the result
the same as if every record had drawn its own set.
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from ...core.logs import log_event
from ...core.parameters import current_parameters, to_json
from .overlap import sets_overlap
from .secret_splits import Indices, get_split_secret
from .seed import SPLIT_SEED, call_and_watch, split_seed

log = logging.getLogger(__name__)

MAX_OVERFLOW = 1e-11  # the probability that a set has fewer records than were drawn for it


@dataclass(frozen=True, slots=True, eq=False)
class ShuffleCheck:
    """Finds out, once for each site and set of parameters, whether two data functions split by a shuffle.

    Other draws keep the public seed, because all sites may need the same ones.
    """

    training: Callable[[], Any]
    held_out: Callable[[], Any]
    list_records: Callable[[Any], Any]
    _found: dict[tuple[bytes | None, str], bool] = field(default_factory=dict, repr=False)

    @property
    def has_found(self) -> bool:
        """Whether an earlier call has found a shuffle."""
        return self._found.get(_get_key(), False)

    def __call__(self) -> bool:
        """Return whether another seed holds out records that the public one trains on."""
        key = _get_key()
        if key not in self._found:
            self._found[key] = self._compare()
        return self._found[key]

    def _compare(self) -> bool:
        try:
            held_out, is_random = call_and_watch(self.held_out, SPLIT_SEED + 1)
        except Exception:  # noqa: BLE001  (the evaluation reports it; training needs no held-out set)
            held_out, is_random = None, False
        if not is_random:
            return False
        training, _ = call_and_watch(self.training, SPLIT_SEED)
        with split_seed():
            if not sets_overlap(self.list_records(training), self.list_records(held_out)):
                return False
        reason = "the task splits its records by its own shuffle, so private releases must leave some out"
        log_event(log, "split_by_shuffle", reason=reason, hint="split with foedus.split_records to use them all")
        return True


def thin_sets(num_training: int, num_held_out: int) -> tuple[Indices, Indices]:
    """Return the positions of the records that private releases may use in each set of a secret shuffle."""
    total, secret = num_training + num_held_out, get_split_secret() or b""
    draws = np.frombuffer(hashlib.shake_256(b"thinning" + secret).digest(16 * total), "<u8") / 2.0**64
    choices, ranks = draws[:total], draws[total:]
    counts = (
        np.count_nonzero(choices < _find_rate(num_training, total)),
        np.count_nonzero(1 - choices < _find_rate(num_held_out, total)),
    )
    training, held_out = (
        np.sort(np.argsort(own)[:count]) for own, count in zip(np.split(ranks, [num_training]), counts, strict=True)
    )
    return training, held_out


def _find_rate(size: int, total: int) -> float:
    """Return the largest rate at which a binomial count exceeds ``size`` with probability ``MAX_OVERFLOW``."""
    from scipy.special import betaincinv

    if size == total:
        return 1.0
    return float(betaincinv(size + 1, total - size, MAX_OVERFLOW))


def _get_key() -> tuple[bytes | None, str]:
    return get_split_secret(), to_json(current_parameters())
