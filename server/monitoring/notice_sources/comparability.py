"""Notices about evaluations that cannot be compared, because of the sites that they cover.

Their codes begin with ``metric_``, so ``foedus run fetch best`` repeats them.
"""

from __future__ import annotations

from collections.abc import Collection

from ....core.notice import Notice
from ....core.site_names import format_sites
from ....plan import Plan

MAX_CHANGES = 5  # changes of the evaluating sites that get a notice of their own


def warn_of_incomplete(plan: Plan, missing: Collection[str], *, used: bool) -> Notice:
    """State that an evaluation lacks some sites. ``used`` tells whether its model could still become the best."""
    text = f"The evaluation lacks {format_sites(missing) or 'some sites'}"
    text += f", so its {plan.evaluation.metric!r} is not comparable with that of other rounds."
    if plan.gossip is None and used:
        text += " Its model is compared with others only on the sites that evaluated both."
    elif plan.gossip is None:
        text += " Its model was not considered for the best model."
    if plan.evaluation.target is not None:
        text += " The target is not met merely because sites are missing."
    return Notice("metric_not_comparable", text, "info")


def describe_change(
    plan: Plan, number: int, left: Collection[str], joined: Collection[str], replaced: int | None
) -> Notice:
    """Describe the ``number``-th change of the sites that report the plan's metric.

    ``replaced`` is the round of the best model, if that was given up because it cannot be compared any more.
    """
    changes = [f"no longer covers {format_sites(left)}"] if left else []
    changes += [f"now also covers {format_sites(joined)}"] if joined else []
    text = f"The metric {plan.evaluation.metric!r} {' and '.join(changes) or 'covers other sites than before'}"
    text += ", so its earlier values are not comparable."
    if plan.evaluation.target is not None:
        text += " The target applies to the sites that report it now."
    restarted = plan.gossip is None and replaced is not None
    if restarted:
        text += f" The best model, that of round {replaced}, cannot be compared on these sites and was replaced."
    elif plan.gossip is None:
        text += " Models are compared with the best one on the sites that evaluated both."
    if number > MAX_CHANGES:
        return Notice(
            "metric_sites_keep_changing", f"{text} Further changes are only counted. Check the sites' connections."
        )
    return Notice(f"metric_sites_changed_{number}", text, "warning" if left or restarted else "info")


def warn_of_few_reports(plan: Plan, sites: Collection[str], f: int) -> Notice:
    """Warn that an evaluation has too few reports for an honest majority."""
    text = (
        f"Only {format_sites(sites)} reported {plan.evaluation.metric!r}, and {2 * f + 1} reports are needed to "
        f"outvote f = {f}. Such an evaluation selects a best model or meets a target only if an earlier one had enough "
        f"reports and {f + 1} sites agree. Give at least {2 * f + 1} sites held-out data."
    )
    return Notice("metric_too_few_reports", text)


def warn_of_lower_tolerance(plan: Plan, num_reports: int, num_sites: int) -> Notice:
    """Warn that the median of the metrics tolerates fewer Byzantine sites than a rule without f."""
    text = (
        f"Only {num_reports} of {num_sites} sites report {plan.evaluation.metric!r}, so {(num_reports + 1) // 2} "
        "Byzantine sites could choose the best model or meet a target. Set aggregator.f to require 2f + 1 reports."
    )
    return Notice("metric_less_robust", text)


def warn_of_single_site(plan: Plan, site: str) -> Notice:
    """Warn that one site's held-out data stands for the whole federation."""
    text = (
        f"Only {site} reports {plan.evaluation.metric!r} on held-out data. The best model and any target are judged on "
        "its data alone, which says nothing about the model's quality at the other sites."
    )
    return Notice("metric_single_site", f"{text} Give more sites held-out data.")


def warn_of_no_comparison(plan: Plan, last_round: int) -> Notice:
    """Warn that a run ends without an evaluation that counts."""
    text = (
        f"No evaluation up to round {last_round} had {plan.evaluation.metric!r} from enough sites to be comparable. "
        "The run could not meet a target, and has no reliable best model; evaluate its last model before you use it."
    )
    return Notice("metric_never_comparable", text)
