"""A round is opened: once enough sites are there its cohort is drawn, and recorded before anybody is asked."""

from __future__ import annotations

import asyncio
import secrets
from contextlib import aclosing

from ...errors import ConfigError, SecureSumFailed, TooFewSites
from ...plan import Cohort, Protection
from ...privacy.mechanisms.central_dp import count_rest_rounds, sampling_probability
from ..federation import Federation
from ..notice_sources.metrics import format_choices
from ..rounds.peers import find_model_holder
from ..rounds.sampling import Selection, sample_poisson, sample_uniform
from ..storage.records import Round, Run, with_protection
from .asynchronous import cancel_outdated
from .secure import describe_ineligible, filter_eligible, list_roster_sites
from .secure_recovery import RESTART_HINT, Exclusions, find_exclusions, reduce_plan, select_next_mode


async def open_round(fed: Federation, run: Run, previous: Round | None) -> Round:
    """Wait for enough sites, choose the cohort, record it; the next round, or the first.

    Raises:
        TooFewSites: they were not enough for as long as the plan has patience.
        SecureSumFailed: the previous round is spent, and its model must not be trained from once more.
    """
    number = previous.number + 1 if previous else 1
    protection = select_next_mode(fed, run, previous)
    base, optimizer, aggregator = previous.latest if previous else (run.initial_sha256, None, None)
    cancel_outdated(fed, run, number)
    if run.plan.buffer is None or not fed.available(run.plan.task):  # asynchronous: after the server's restart alone
        await _returned(fed, run, previous.available if previous else frozenset())
    return await _record(
        fed,
        run,
        number,
        1,
        protection=protection,
        base_sha256=base,
        base_optimizer_sha256=optimizer,
        base_aggregator_sha256=aggregator,
    )


async def reopen_round(fed: Federation, run: Run, failed: Round) -> Round:
    """Another attempt at a round that failed: a new draw, from the same model.

    Raises:
        TooFewSites, SecureSumFailed: as ``open_round``.
    """
    return await _record(
        fed,
        run,
        failed.number,
        failed.attempt + 1,
        protection=failed.protection,
        base_sha256=failed.base_sha256,
        base_optimizer_sha256=failed.base_optimizer_sha256,
        base_aggregator_sha256=failed.base_aggregator_sha256,
    )


async def _returned(fed: Federation, run: Run, expected: frozenset[str]) -> None:
    """Give the sites of the round before time to come back, a deadline's worth at most.

    After the server's own restart nobody is connected, and whoever is first must not train alone. Sites of a gossip
    run come and go: they have that time after it and no other.
    """
    since = fed.clock.monotonic() if run.plan.gossip is None else fed.started
    until = since + run.plan.cohort.deadline_seconds
    while missing := (expected & fed.registry.active_sites()) - set(fed.available(run.plan.task)):
        fed.runs.set_reason(run.id, f"waiting for {', '.join(sorted(missing))} to come back")
        try:
            async with asyncio.timeout(_remaining(until, fed)):
                await fed.sessions.wait_for_change()
        except TimeoutError:
            return


async def _record(
    fed: Federation,
    run: Run,
    number: int,
    attempt: int,
    *,
    protection: Protection,
    base_sha256: str,
    base_optimizer_sha256: str | None,
    base_aggregator_sha256: str | None,
) -> Round:
    available, selection = await _draw(fed, with_protection(run, protection), number, attempt, base_sha256)
    fed.runs.set_reason(run.id, "")
    round = fed.rounds.open(
        run.id,
        number,
        available=available,
        cohort=selection.cohort,
        target=selection.target,
        quorum=selection.quorum,
        protection=protection,
        base_sha256=base_sha256,
        base_optimizer_sha256=base_optimizer_sha256,
        base_aggregator_sha256=base_aggregator_sha256,
    )
    fed.feed.publish("round_opened", run=run.id, round=number, detail=", ".join(selection.cohort))
    return round


async def _draw(fed: Federation, run: Run, number: int, attempt: int, base_sha256: str) -> tuple[list[str], Selection]:
    """The sites that are there once they are enough, and the cohort drawn from them.

    Where others are left out, those that the plan asks for will do, or else as many fewer.

    Raises:
        TooFewSites: they were not for as long as the plan has patience.
        SecureSumFailed: sites of a spent sum rest, and those that are left can never be enough.
    """
    plan, rest = run.plan, count_rest_rounds(run.plan)
    reference = plan.aggregator.reference or find_model_holder(fed, run, number)
    patience = fed.clock.monotonic() + (plan.cohort.patience_seconds or float("inf"))
    announced = False
    while True:
        available, cohorts = fed.available(plan.task, peers=plan.gossip is not None), [plan.cohort]
        if plan.buffer is not None:
            cohorts = [plan.cohort.model_copy(update={"minimum": max(plan.cohort.minimum, plan.fewest_updates)})]
        if plan.protection != "none":
            out = find_exclusions(fed, run, number)
            available = filter_eligible(fed, run, available, out)
            cohorts += _lowered(fed, run, number, base_sha256, out)
        if rest:
            available = sorted(
                set(available) - fed.participations.list_contributors(run.id, range(number - rest, number))
            )
        for cohort in cohorts:
            selection = sample_uniform(
                cohort, available, seed=plan.seed, round=number, attempt=attempt, always=reference
            )
            if selection is not None and sampling_probability(plan) < 1:
                selection = sample_poisson(available, sampling_probability(plan), secrets.SystemRandom())
            if selection is not None and plan.buffer is not None:
                selection = Selection((), plan.buffer.size, plan.fewest_updates)  # asked one by one, as they may begin
            if selection is not None and plan.gossip is not None:
                selection = Selection(selection.cohort, selection.target, plan.fewest_updates)
            if selection is not None:
                return available, selection
        among = f" ({reference} among them)" if reference else ""
        lack = f"waiting for {cohorts[0].sites_needed} sites{among} with task {plan.task!r}, {len(available)} connected"
        if plan.protection != "none":
            lack += describe_ineligible(fed, out)
        if plan.gossip is not None and (aloof := sorted({*fed.available(plan.task)} - {*available})):
            lack += f"; {', '.join(aloof)} would exchange models with nobody ([peers] in a site's policy.toml)"
        if rest:
            lack += f" that were in none of the last {rest} rounds"
        if others := fed.sessions.list_other_offers(plan.task):
            who = "1 connected site offers" if len(others) == 1 else f"{len(others)} connected sites offer"
            offered = set[str]().union(*others)
            lack += f"; {who} " + (f"only {format_choices(plan.task, offered)}" if offered else "no task")
        fed.runs.set_reason(run.id, lack)
        if others and len(others) == len(fed.sessions) and not announced:  # probably a misspelt task
            fed.feed.publish("task_not_offered", run=run.id, detail=lack)
            announced = True
        try:
            async with asyncio.timeout(_remaining(patience, fed)):
                await _change(fed)
        except TimeoutError:
            raise TooFewSites(f"round {number}: {lack} after {plan.cohort.patience_seconds} s") from None


def _lowered(fed: Federation, run: Run, number: int, base_sha256: str, out: Exclusions) -> list[Cohort]:
    """What is asked of those that are left where some sit out, if that can be.

    Raises:
        SecureSumFailed: it cannot, and neither can what the plan asks of all.
    """
    if not out.all:
        return []
    asynchronous, why = run.plan.buffer is not None, ""
    try:
        if not asynchronous:  # else as few are asked of any
            return [reduce_plan(fed, run, base_sha256, out).cohort]
    except ConfigError as error:
        why = f": {error}"
    left, needed = filter_eligible(fed, run, list_roster_sites(fed), out), run.plan.cohort.sites_needed
    if out.resting and len(left) < (run.plan.fewest_updates if asynchronous else needed):
        (spent, *_) = fed.rounds.list_aborted_before(run.id, number)
        told = f"{len(out.all)} sites sit out, and the {len(left)} that are left are too few{why}"
        raise SecureSumFailed(f"{spent.reason}; of the next round {told}; {RESTART_HINT}")
    return []


async def _change(fed: Federation) -> None:
    """Wait until a site comes or goes, or a roster names other ones."""
    async with aclosing(fed.feed.watch()) as happenings:
        async for happening in happenings:
            if happening.name in ("site_connected", "site_disconnected", "roster_published"):
                return


def _remaining(until: float, fed: Federation) -> float | None:
    return None if until == float("inf") else max(0.0, until - fed.clock.monotonic())
