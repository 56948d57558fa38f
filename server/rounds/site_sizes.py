"""A run's response to sites that need larger rounds, in every mode. The rules are in ``cohort_size``.

A site states the size in its review of the run, or in a refusal, from which the run stores it. No attempt then opens
that is too small for one of its sites.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace

from ...protos.messages import Refusal
from ..federation import Federation
from ..storage.records import Round, Run
from ..studies.consent import list_pending, list_unapproved
from ..studies.review import list_reviewing, list_reviews
from ..studies.verdict import refuses
from .cohort_size import NEVER, CohortSize, choose_size, count_largest_round, select_compatible
from .membership import list_sites, record_need
from .objections import count_sites_needed, is_policy_refusal, needs_only_equal_weights
from .protection import get_protection
from .shortfall import Shortfall, describe_silence, format_reasons


def record_size_needed(fed: Federation, site: str, refusal: Refusal) -> None:
    """Store the size of a round that a site's refusal to train asks for."""
    work = refusal.work
    if not work.phase.trains or not is_policy_refusal(refusal) or needs_only_equal_weights(refusal):
        return
    run, round = fed.runs.find(work.run), fed.rounds.find(work.run, work.round)
    if round is None:
        return
    offered = fed.participations.num_asked(work)
    if run.plan.buffer is not None:
        offered = min(round.target, len(round.available))
    size = count_sites_needed(refusal)
    if size <= offered:  # the attempt had that many, so waiting for them would lead to the same refusal
        size = NEVER
    record_need(fed, run, round.number, site, size)


def fit_size(
    fed: Federation,
    run: Run,
    number: int,
    present: Collection[str],
    announced: Mapping[str, int],
    reference: str | None,
) -> tuple[CohortSize, dict[str, str]]:
    """Decide on the size of an attempt, and return that with the reason for each site that is left out or waits.

    Args:
        announced: The sizes that sites have announced when they connected. See ``choose_size`` for the others.
    """
    needs = fed.run_sites.map_sizes(run.id)
    reviews = list_reviews(fed, run.id)
    reviewed = {site: count_largest_round(run.plan, one.sites_needed) for site, one in reviews.items()}
    reviewed |= {site: NEVER for site, one in reviews.items() if refuses(one)}
    for site, size in (*announced.items(), *reviewed.items()):
        if size > needs.get(site, 0):
            needs[site] = size
    if not needs:
        return CohortSize(), {}
    decision = choose_size(run.plan, needs, present, _list_possible(fed, run, number), reference)
    return decision, {site: _describe_need(needs[site]) for site in decision.left_out | decision.waiting}


def await_more_sites(fed: Federation, run: Run, round: Round, shortfall: Shortfall) -> Shortfall:
    """Treat a refusal as temporary if the run can reach the size that it asks for."""
    if not shortfall.needs:
        return shortfall
    possible = _list_possible(fed, run, round.number)
    waiting = frozenset(select_compatible(run.plan, fed.run_sites.map_sizes(run.id), possible) & shortfall.needs.keys())
    if not waiting:
        return shortfall
    absent = format_reasons(describe_silence(fed, possible - {*fed.available(run.plan.task)}))
    temporary, permanent = dict(shortfall.temporary), dict(shortfall.permanent)
    for site in waiting:
        del permanent[site]
        temporary[site] = _describe_need(shortfall.needs[site])
        if absent:
            temporary[site] += f", and the round lacks {absent}"
    refusing = shortfall.refusing - waiting
    return replace(
        shortfall, temporary=temporary, permanent=permanent, recoverable=True, refusing=refusing, waiting=waiting
    )


def describe_unreachable(fed: Federation, run: Run, round: Round, shortfall: Shortfall) -> str:
    """Return a clause that starts with "; " if sites need a larger round than the run can have, or ""."""
    needed = max((size for site, size in shortfall.needs.items() if site not in shortfall.waiting), default=0)
    largest = count_largest_round(run.plan, len(_list_possible(fed, run, round.number))) if needed else 0
    if not 0 < largest < needed:
        return ""
    return f"; waiting cannot help, because the plan and the run's sites allow rounds of {largest}, not {needed}"


def _describe_need(size: int) -> str:
    if size == NEVER:
        return "its policy refuses the run"
    return f"its limits need {size} sites"


def _list_possible(fed: Federation, run: Run, number: int) -> set[str]:
    """Return the sites that could train in a round without a change to the run, a policy or the roster."""
    enrolled = list_sites(fed, run).keys() & fed.registry.active_sites()
    offline = {site for site in enrolled if fed.sessions.get(site) is None}
    unapproved = list_unapproved(fed, run.id)
    declined = unapproved.keys() - list_pending(unapproved).keys()
    sites = {*offline, *fed.available_to(run), *list_reviewing(fed, run.id)} - declined
    return set(get_protection(fed, run.plan.protection).filter_eligible(run, number, sites))
