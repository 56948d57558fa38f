"""Guard against differencing attacks on secure aggregation when two runs train from the same model.

Sites that allow unmasked updates accept such a "repeated start", as do sites with a budget under DP-SGD.
If a site of the earlier run is missing from the later one, the difference of the sums approximates its update.

A "strict" site is one whose policy does not allow repeated starts.
"""

from __future__ import annotations

from collections.abc import Collection

from ...errors import RoundFailed
from ...protos.messages import Phase, Work
from ..federation import Federation
from ..notices import record_notice
from ..rounds.objections import refuses_used_model
from ..storage.records import Notice, Round, Run, Verdict


def warn_of_repeated_start(fed: Federation, run: Run) -> None:
    """Record a warning if another run has securely aggregated updates of this run's initial model."""
    if run.plan.mode.hides_model:  # the server has no sum to subtract
        return
    earlier = fed.participations.find_masked_cohorts(run.initial_sha256, except_run=run.id)
    if not run.plan.mode.hides_updates:
        for work, sites in earlier.items():
            if strict := sites - fed.participations.find_allowing_repeats(work):
                text = (
                    f"Run {work.run} securely aggregated updates of this initial model, under the strict policy of "
                    f"{', '.join(sorted(strict))}. The server can subtract the other sites' unmasked updates in "
                    "this run from that sum."
                )
                record_notice(fed, run.id, Notice("secagg_repeated_start", f"{text} Start from another model."))
    elif earlier := {work: sites for work, sites in earlier.items() if not _are_both_private(fed, run.id, work.run)}:
        text = (
            f"Run {list(earlier)[-1].run} also aggregated updates of this initial model. If the participants, weights "
            "or clipping differ, the server can subtract the sums and estimate a single site's update. Sites that "
            "require secure aggregation refuse to reuse a model unless their policy sets secure.repeat_starts."
        )
        record_notice(fed, run.id, Notice("secagg_repeated_start", f"{text} Start from another model."))


def warn_of_changed_cohort(fed: Federation, round: Round, summed: Collection[str]) -> None:
    """Record which sites are exposed if the first sum of a run differs from an earlier one by one or two sites."""
    if round.number != fed.runs.find(round.run).extended_after + 1:  # the first round of the run or of its extension
        return
    for work, sites in fed.participations.find_masked_cohorts(round.base_sha256, except_run=round.run).items():
        changed = sites ^ set(summed)
        if 0 < len(changed) <= 2 and not _are_both_private(fed, round.run, work.run):
            text = (
                f"This run and run {work.run} start from the same model, and their participants differ only by "
                f"{', '.join(sorted(changed))}. The server can subtract the two aggregates to estimate those "
                "sites' updates."
            )
            record_notice(
                fed,
                round.run,
                Notice("secagg_cohort_changed", f"{text} Start each run from its own model."),
                round.number,
            )


def _are_both_private(fed: Federation, run: str, other: str) -> bool:
    """Return whether two runs use DP-SGD, whose ε covers an update even if the difference of their sums isolates it."""
    return all(fed.runs.find(each).plan.example_privacy is not None for each in (run, other))


def require_no_repeat_refused(fed: Federation, round: Round) -> None:
    """End the run if a site refuses to reuse a model while other sites of its earlier sum would train from it.

    Raises:
        RoundFailed: going on would expose the update of the site that refused.
    """
    parts = fed.participations.in_phase(round.run, round.number, Phase.TRAIN)
    refused = {p.site for p in parts if p.verdict is Verdict.REFUSED and refuses_used_model(p)}
    if not refused:
        return
    willing = {p.site for p in parts if p.verdict in (Verdict.ASKED, Verdict.ACCEPTED)}
    for work, sites in fed.participations.find_masked_cohorts(round.base_sha256, except_run=round.run).items():
        if sites & refused and sites & willing:
            raise RoundFailed(
                f"{', '.join(sorted(sites & refused))} refused to train again from a model of run {work.run} "
                "(model-reused), and a sum of the other sites would reveal their earlier updates by subtraction: "
                "start from another model, or ask them about secure.repeat_starts in their policy.toml"
            )


def find_strict_newcomers(fed: Federation, round: Round, uploaded: Collection[str]) -> set[str]:
    """Return the strict sites that ``require_no_strict_site_exposed`` would protect because they are new to a model."""
    records = fed.participations
    allowing = records.find_allowing_repeats(Work(round.run, round.number, Phase.TRAIN))
    cohorts = records.find_masked_cohorts(round.base_sha256, except_run=round.run).values()
    return {site for sites in cohorts if sites & allowing for site in {*uploaded} - sites - allowing}


def require_no_strict_site_exposed(fed: Federation, round: Round, uploaded: frozenset[str]) -> None:
    """End the run before unmasking if a site with strict limits is in only one of two overlapping sums of a model.

    The size of the difference does not matter, because further repeats could narrow it down. Where all sites in the
    overlap have strict limits, they have checked the repeat themselves.

    Raises:
        RoundFailed: the difference of the sums would contain such a site's update.
    """
    records = fed.participations
    allowing = records.find_allowing_repeats(Work(round.run, round.number, Phase.TRAIN))
    for work, sites in records.find_masked_cohorts(round.base_sha256, except_run=round.run).items():
        missing, added = sites - uploaded - records.find_allowing_repeats(work), uploaded - sites - allowing
        if sites & allowing and (exposed := missing | added):
            reason = (
                f"the difference between this aggregate and that of run {work.run}, from the same model, "
                "could reveal the "
                f"update of {', '.join(sorted(exposed))} (whose policy has strict secure aggregation limits): use "
                "the participants of that run, or start from another model"
            )
            fed.rounds.fail(round.run, round.number, reason)
            raise RoundFailed(reason)
