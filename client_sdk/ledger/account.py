"""What a dataset was charged for, and whether it can bear more: pure functions of the ledger's entries."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace

from ...privacy.accounting.prices import Price, price
from ...privacy.events import Event
from .entries import Charge, Entry, Use
from .settings import DatasetSettings


def list_uses(entries: Iterable[Entry], dataset: str) -> list[Use]:
    """Return every charged use of a dataset, oldest first."""
    return [entry.use for entry in entries if isinstance(entry, Charge) and entry.use.dataset == dataset]


def is_disjoint(uses: Iterable[Use], limits: DatasetSettings) -> bool:
    """Return whether no record was both trained and evaluated on: every use must have held out the same set."""
    if limits.split != "check":
        return limits.split == "disjoint"
    splits = {use.split for use in uses if use.purpose in ("training", "evaluation")}
    return len(splits) == 1 and "" not in splits


def partition_uses(uses: Sequence[Use], limits: DatasetSettings) -> tuple[list[Use], list[Use]]:
    """Return the uses that may read a training record, and those that may read a held-out record."""
    if not is_disjoint(uses, limits):
        return list(uses), list(uses)
    training = [use for use in uses if use.purpose != "evaluation"]
    return training, [use for use in uses if use.purpose in ("evaluation", "answer")]


def list_events(uses: Iterable[Use]) -> tuple[Event, ...]:
    """Return the events of all uses."""
    return tuple(event for use in uses for event in use.events)


def foreseen(entries: Iterable[Entry], use: Use) -> Use:
    """Complete a use before it is charged, assuming that the split and the run's secure aggregation stay the same."""
    uses = list_uses(entries, use.dataset)
    sums = [one for one in uses if one.purpose == "sum" and (one.federation, one.run) == (use.federation, use.run)]
    split = use.split or next((one.split for one in reversed(uses) if one.split), "")
    return replace(use, split=split, events=sums[-1].events if sums and not use.events else use.events)


def afforded(entries: Iterable[Entry], use: Use, limits: DatasetSettings) -> Price:
    """Return the privacy loss of the records that ``use`` reads, including all earlier uses of them.

    Raises:
        BudgetExhausted: it is more than the limits allow, with the arithmetic.
        ConfigError: the events have no ε together with those before.
    """
    events = use.events if limits.counts(use) else ()
    groups = partition_uses([*list_uses(entries, use.dataset), use], limits)
    histories = {list_events(filter(limits.counts, uses[:-1])) for uses in groups if uses and uses[-1] is use}
    prices = {history: price((*history, *events), limits.delta) for history in histories}
    before, after = max(prices.items(), key=lambda item: item[1].epsilon)
    if events and limits.limited:
        alone, spent = (price(part, limits.delta).epsilon for part in (events, before))
        limits.require(use, alone=alone, before=spent, after=after.epsilon)
    return after
