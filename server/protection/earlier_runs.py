"""Find the run that produced a submitted initial model, and what it and its own predecessors revealed."""

from __future__ import annotations

import math

from ...plan import Plan
from ...privacy.lineage import UNPROTECTED, Lineage, read_lineage
from ..api.privacy import describe_runs, read_guarantees, read_site_level
from ..federation import Federation
from ..rounds.trial_runs import require_real
from ..storage.noise import load_accounts
from ..storage.privacy_reports import find_producer, list_latest_work, list_unevaluated, load_lineage, load_reports
from ..storage.records import Notice


def trace_lineage(fed: Federation, sha256: str) -> Lineage:
    """Return the lineage of a model as it is now. Later rounds of those runs cannot have influenced the model."""
    store = fed.runs.store
    if (run := find_producer(store, sha256)) is None:
        return Lineage()
    require_real(fed.runs.find(run))
    plan, work, reports = fed.runs.find(run).plan, list_latest_work(store, run), load_reports(store, run)
    unreported = None if plan.example_privacy else UNPROTECTED
    guarantees = read_guarantees(reports, work, list_unevaluated(store, run, plan, reports))
    guarantees |= {site: unreported for site, _, status, _ in work if status == "accepted" and site not in reports}
    return read_lineage(load_lineage(store, run)).extend(run, guarantees, read_site_level(load_accounts(store, run)))


def check_lineage(plan: Plan, lineage: Lineage) -> list[Notice]:
    """Warn if a run with differential privacy starts from a model that has no guarantee of the same kind."""
    if plan.example_privacy is not None:
        is_void = any(one and math.isinf(one.training_epsilon) for one in lineage.sites.values())
    else:
        is_void = (plan.privacy is not None or plan.secure.noise != "none") and lineage.site_level is None
    text = (
        f"The initial model comes from {describe_runs(lineage.runs)}, without a differential privacy guarantee. This "
        "run's ε does not cover what that model reveals about the data that it was trained on."
    )
    return (
        [Notice("initial_model_not_private", f"{text} If that data is private, start from another model.")]
        if is_void
        else []
    )
