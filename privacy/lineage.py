"""The combined guarantee of a run and of the earlier runs that produced its initial model.

The server knows only each run's ε and δ, so it adds them up (basic composition). A site's ledger has a tighter total.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace

from ..core.valid_json import dump_json
from .guarantee import Guarantee, find_weakest

UNPROTECTED = Guarantee(training_epsilon=math.inf, held_out_epsilon=math.inf, delta=0.0, disjoint=False)


@dataclass(frozen=True, slots=True)
class Lineage:
    """Runs of which each started from a model of the one before, and their combined guarantee.

    Attributes:
        runs: The IDs of the runs, oldest first.
        sites: The record-level guarantee at each site that took part in any of them, or None if it is unknown.
        site_level: The ε and δ of central or distributed DP, or None if a run had neither.
    """

    runs: tuple[str, ...] = ()
    sites: Mapping[str, Guarantee | None] = field(default_factory=dict)
    site_level: tuple[float, float] | None = (0.0, 0.0)

    def extend(
        self, run: str, sites: Mapping[str, Guarantee | None], site_level: tuple[float, float] | None
    ) -> Lineage:
        """Return the lineage with one more run, given that run's own guarantees."""
        both = {site: _compose(self.sites[site], sites[site]) for site in self.sites.keys() & sites.keys()}
        total = (
            self.site_level and site_level and (self.site_level[0] + site_level[0], self.site_level[1] + site_level[1])
        )
        return Lineage((*self.runs, run), dict(sorted({**self.sites, **sites, **both}.items())), total)

    def to_json(self) -> str:
        """Serialise the lineage for storage."""
        return dump_json(asdict(self))


def read_lineage(text: str) -> Lineage:
    """Parse the output of ``Lineage.to_json``. "" is the lineage of a model that no known run produced."""
    if not text:
        return Lineage()
    data = json.loads(text)
    sites = {site: one and Guarantee(**one) for site, one in data["sites"].items()}
    return Lineage(tuple(data["runs"]), sites, data["site_level"] and tuple(data["site_level"]))


def _compose(first: Guarantee | None, second: Guarantee | None) -> Guarantee | None:
    """Add two guarantees of one site. Those of different units have no sum."""
    if any(one and math.isinf(one.training_epsilon) for one in (first, second)):
        return UNPROTECTED
    if first is None or second is None or first.unit != second.unit:
        return None
    weakest = replace(find_weakest([first, second]), delta=first.delta + second.delta)
    training = first.training_epsilon + second.training_epsilon
    if weakest.colluders is not None:
        overlapping = [0.0 if weakest.disjoint else one.held_out_epsilon or 0.0 for one in (first, second)]
        unmasked = map(max, (first.unconditional_epsilon, second.unconditional_epsilon), overlapping)
        weakest = replace(weakest, unmasked_epsilon=sum(unmasked))
    if weakest.held_out_epsilon is None:
        return replace(weakest, training_epsilon=training)
    held_out = (first.held_out_epsilon or 0.0) + (second.held_out_epsilon or 0.0)
    if not weakest.disjoint:
        training = held_out = sum(max(one.training_epsilon, one.held_out_epsilon or 0.0) for one in (first, second))
    return replace(weakest, training_epsilon=training, held_out_epsilon=held_out)
