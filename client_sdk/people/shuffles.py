"""Make a split that a task's data functions cut from their own shuffle compatible with DP.

At a site, such functions run under a secret seed. The sizes of the sets are still fixed, so another record takes the
place of a removed one. Private releases therefore use a random number of each set's records, which makes the result
the same as if every record had drawn its own set.
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from ...core.logs import log_event
from ...core.parameters import current_parameters, to_json
from ...errors import ConfigError
from ..held_out.secret_splits import Indices, get_split_secret
from ..held_out.seed import SPLIT_SEED, call_and_watch
from ..task import no_check
from .contents import UNKNOWN, Digests, hash_examples, list_raw_records

log = logging.getLogger(__name__)

MAX_OVERFLOW = 1e-11  # the probability that a set has fewer records than were drawn for it
_MIN_KEPT = 2 / 3  # of the training records
_MAX_SEEDS = 5  # two small held-out sets may share no record by chance
_LARGE_SET = 200
_HINT = "split with foedus.split_records, which lets private releases use all records"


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
        """Return whether other seeds hold out some of the same records, but not all. Every process finds the same."""
        key = _get_key()
        if key not in self._found:
            self._found[key] = False
            with suppress(Exception):  # the task's code may raise anything, which its own job then reports
                self._found[key] = self._compare()
            if self._found[key]:
                reason = "the task splits its records by its own shuffle, so private releases must leave some out"
                log_event(log, "split_by_shuffle", logging.WARNING, reason=reason, hint=_HINT)
        return self._found[key]

    def _compare(self) -> bool:
        draws: list[Digests] = []
        for seed in range(SPLIT_SEED, SPLIT_SEED + _MAX_SEEDS):
            held_out, is_random = call_and_watch(self.held_out, seed, counts_replaced=False)
            if not is_random:
                return False
            examples = self.list_records(held_out)
            digests = np.unique(hash_examples(list_raw_records(examples) or examples, no_check))
            digests = digests[digests != UNKNOWN]
            if any(_overlap_partly(digests, earlier) for earlier in draws):
                return call_and_watch(self.training, SPLIT_SEED)[1]
            draws.append(digests)
            if seed > SPLIT_SEED and len(digests) >= _LARGE_SET:
                break
        return False


def _overlap_partly(first: Digests, second: Digests) -> bool:
    return 0 < len(np.intersect1d(first, second)) < len(first)


def require_enough_left(num_training: int, num_held_out: int) -> None:
    """Raise ConfigError if thinning would cost the training set so many records that the model suffers."""
    total = num_training + num_held_out
    if total * find_rate(num_training, total) < _MIN_KEPT * num_training:
        raise ConfigError(
            "the task splits its records by its own shuffle, and the site has too few to make that private", hint=_HINT
        )


def thin_sets(num_training: int, num_held_out: int) -> tuple[Indices, Indices]:
    """Return the positions of the records that private releases may use in each set of a secret shuffle."""
    total, secret = num_training + num_held_out, get_split_secret() or b""
    draws = np.frombuffer(hashlib.shake_256(b"thinning" + secret).digest(16 * total), "<u8") / 2.0**64
    choices, ranks = draws[:total], draws[total:]
    counts = (
        np.count_nonzero(choices < find_rate(num_training, total)),
        np.count_nonzero(1 - choices < find_rate(num_held_out, total)),
    )
    training, held_out = (
        np.sort(np.argsort(own)[:count]) for own, count in zip(np.split(ranks, [num_training]), counts, strict=True)
    )
    return training, held_out


def find_rate(size: int, total: int) -> float:
    """Return the largest rate at which a binomial count exceeds ``size`` with probability ``MAX_OVERFLOW``."""
    from scipy.special import betaincinv

    if size == total:
        return 1.0
    return float(betaincinv(size + 1, total - size, MAX_OVERFLOW))


def _get_key() -> tuple[bytes | None, str]:
    return get_split_secret(), to_json(current_parameters())
