"""Tell a site's administrator what an open study would leave of the privacy budget. The text stays at the site."""

from __future__ import annotations

import math
from dataclasses import replace

from ...plan import Plan
from ...privacy.accounting.accountant import Accountant
from ...privacy.accounting.remainder import as_gaussian, estimate_difference, find_remainder
from ..policy.ledger.balance import compose_use, compute_spent
from ..policy.ledger.entries import Use
from ..policy.ledger.reservations import list_reserved
from ..policy.site_ledger import open_ledger
from .conflicts import SiteFiles

_TOLERANCE = 1.005  # of the accountant's discretisation


def describe_remainder(
    files: SiteFiles,
    dataset: str,
    runs: tuple[str, ...],
    cost: float | None,
    *,
    plan: Plan | None,
    per_person: bool,
    disjoint: bool,
) -> str:
    """Describe the budget that is left once a study's ``runs`` have spent ``cost``, and other studies what they hold.

    Args:
        plan: None if the study includes queries, whose discrete noise needs the RDP accountant.
        disjoint: Whether the plan's training and held-out records are disjoint.
    """
    limits = files.policy.limits_of(dataset)
    budget, delta = limits.max_epsilon, limits.delta
    if budget is None:
        return "These records have no privacy budget (max_epsilon) that limits all studies together."
    whole = f"the privacy budget (ε = {budget:g}), which never renews"
    use = Use(dataset=dataset, purpose="answer", federation=files.federation, run=runs[-1], round=0, events=())
    if per_person:
        use = replace(use, unit="person" if plan else "both")
    if plan is not None and not disjoint:
        use = replace(use, purpose="training")  # without a split, earlier releases count for every record
    reserved = list_reserved(open_ledger(files.home, files.ledger).list_reservations(), files.entries, use)
    paid, moment = [position for position, _ in files.entries.find_charges(runs)], "Before this study"
    if files.entries.is_merged(dataset, paid):  # the totals keep what it has paid, so only its rest is added
        spent = compute_spent(files.entries.list_run_uses(runs, dataset), limits)
        paid, moment, cost = [], "So far", cost and estimate_difference(cost, spent, delta)
    others = [*files.entries.list_totals(dataset, paid), *(one for one in reserved if one.run not in runs)]
    if cost and math.isfinite(cost):
        use = replace(use, events=(as_gaussian(cost, delta),))
    before, own, total = compose_use(others, use, limits)
    weight = 1 if own == use.events else 4  # per example, a release per person has twice the sensitivity
    accountant: Accountant = "pld" if plan and weight == 1 else "rdp"

    def describe(left: float) -> str:
        return f"about ε = {left:g}" if left else "nothing"

    if not own or total.epsilon > _TOLERANCE * budget:
        left = find_remainder(before, budget, delta, weight, accountant)
        return f"{moment}, {describe(left)} is left of {whole}." + " The study asks for more." * bool(own)
    left = find_remainder((*before, *own), budget, delta, weight, accountant)
    text = f"After this study, {describe(left)} will be left of {whole}."
    if left:
        return f"{text} Several studies cost less than the sum of their ε."
    if plan is not None and plan.trains and plan.evaluation.every and not disjoint:
        weight *= 2  # training and evaluation may read the same record
    if third := find_remainder(before, budget, delta, 3 * weight, accountant):
        text += f" To leave room for two more such studies, ask the researcher for a target ε of {third:g}."
    return text
