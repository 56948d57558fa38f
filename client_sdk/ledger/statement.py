"""What a site's administrator is told of a dataset."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from ...privacy.accounting.budget import rounds_left
from ...privacy.accounting.prices import Price, price
from ...privacy.events import NoiselessRelease
from ...privacy.guarantee import Guarantee
from .account import is_disjoint, list_events, list_uses, partition_uses
from .entries import Charge, Entry, Use
from .settings import DatasetSettings


@dataclass(frozen=True, slots=True)
class RunStatement:
    """The privacy loss of a single run, up to and including ``round``."""

    federation: str
    run: str
    round: int
    guarantee: Guarantee


@dataclass(frozen=True, slots=True, kw_only=True)
class Statement:
    """A dataset's account.

    Attributes:
        guarantee: after everything that left the site, including metrics declared non-private.
        runs: the same for each run that used noise.
        price: what counts against the budget, for training or held-out records, whichever is higher.
        max_epsilon: what the policy allows; None is no limit.
        rounds_left: how many more rounds like the last there may be; None where nothing limits them, or none was
            charged.
        num_charges: all that there were.
        num_not_counted: those for metrics that the policy declares non-private.
        last_unix_seconds: when it was charged last; 0 if never.
    """

    dataset: str
    guarantee: Guarantee
    runs: tuple[RunStatement, ...]
    price: Price
    max_epsilon: float | None
    rounds_left: int | None
    num_charges: int
    num_not_counted: int
    last_unix_seconds: float

    def __str__(self) -> str:
        budget = "no limit" if self.max_epsilon is None else f"{self.max_epsilon:g} allowed"
        left = "" if self.rounds_left is None else f", which lasts {self.rounds_left} more rounds like the last"
        metrics = f"; metrics left {self.num_not_counted} times, declared non-private" if self.num_not_counted else ""
        assumed = f"neighbours: {self.price.adjacency} one; {self.price.sampling}"
        spent = self.price if math.isfinite(self.price.epsilon) else f"exact releases cost an unbounded ε; {assumed}"
        runs = "".join(f"\n  run {one.run}: {one.guarantee}" for one in self.runs)
        return f"{self.dataset}: {self.guarantee}\n  budget: {spent}; {budget}{left}{metrics}{runs}"


def statement(entries: Sequence[Entry], dataset: str, limits: DatasetSettings) -> Statement:
    """The account of a dataset under the limits that hold now. It can take seconds."""
    charges = [entry for entry in entries if isinstance(entry, Charge) and entry.use.dataset == dataset]
    uses = list_uses(entries, dataset)
    groups = {tuple(filter(limits.counts, group)) for group in partition_uses(uses, limits)}
    left = [count for group in groups if (count := _count_rounds_left(group, limits)) is not None]
    return Statement(
        dataset=dataset,
        guarantee=compute_guarantee(uses, limits),
        runs=tuple(summarise_run(run, limits) for run in group_private_runs(uses)),
        price=max((price(list_events(group), limits.delta) for group in groups), key=lambda one: one.epsilon),
        max_epsilon=limits.max_epsilon,
        rounds_left=min(left, default=None),
        num_charges=len(charges),
        num_not_counted=sum(not limits.counts(use) for use in uses),
        last_unix_seconds=charges[-1].unix_seconds if charges else 0.0,
    )


def compute_guarantee(uses: Sequence[Use], limits: DatasetSettings) -> Guarantee:
    """Compose the uses of one dataset, whether or not they count against its budget."""
    training, held_out = map(list_events, partition_uses(uses, limits))
    evaluated = any(use.purpose in ("evaluation", "answer") for use in uses)
    return Guarantee(
        training_epsilon=price(training, limits.delta).epsilon,
        held_out_epsilon=price(held_out, limits.delta).epsilon if evaluated else None,
        delta=limits.delta,
        disjoint=is_disjoint(uses, limits),
    )


def group_private_runs(uses: Iterable[Use]) -> list[list[Use]]:
    """Group uses by run, oldest first, omitting queries and runs without any noise."""
    runs: dict[tuple[str, str], list[Use]] = {}
    for use in uses:
        if use.purpose != "answer":
            runs.setdefault((use.federation, use.run), []).append(use)
    return [run for run in runs.values() if set(list_events(run)) - {NoiselessRelease()}]


def summarise_run(uses: Sequence[Use], limits: DatasetSettings) -> RunStatement:
    """Return the statement for one group of ``group_private_runs``."""
    last = max(uses, key=lambda use: use.round)
    return RunStatement(last.federation, last.run, last.round, compute_guarantee(uses, limits))


def _count_rounds_left(uses: Sequence[Use], limits: DatasetSettings) -> int | None:
    priced = [use for use in uses if use.events]
    if limits.max_epsilon is None or not priced:
        return None
    last_round = {use.purpose: use for use in priced if use.work == priced[-1].work}
    return rounds_left(list_events(priced), list_events(last_round.values()), limits.max_epsilon, limits.delta)
