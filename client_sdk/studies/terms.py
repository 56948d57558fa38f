"""The terms of a study, and the checks that a request stays within them.

Each ``find_*`` function returns what exceeds the terms, or "" if nothing does.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from typing import Any

from ...algorithms.compression.auto import CODECS, FULL
from ...core.configuration import Settings, validate, validate_json
from ...core.parameters import DICTIONARY
from ...errors import ConfigError
from ...plan import Plan
from ...planning.amendment import LIMITS
from ...planning.resolver import resolve
from ...planning.tabular.plan import TabularPlan
from ...planning.tabular.recipe import draft_plan
from ...privacy.analytics.query import Query
from ...privacy.committee.protocol.descriptor import RoundDescriptor
from ...privacy.secagg.parameters.descriptor import Mode, Noise, SessionDescriptor
from ...protos.messages import Assignment, Phase
from .entries import Proposal

SPARE_ROUNDS = 3  # a round that aborts after unmasking is replaced by one with the next number


@dataclass(frozen=True, slots=True)
class Terms:
    """A proposal's parsed texts. It has a plan or a query, unless an older server has left it undescribed."""

    plan: Plan | None = None
    query: Query | None = None
    tabular: TabularPlan | None = None


@lru_cache(maxsize=64)
def read_terms(proposal: Proposal) -> Terms:
    """Parse a proposal, or raise ``ConfigError``."""
    text, what = proposal.request_json, f"the description of study {proposal.study}"
    tabular = validate_json(TabularPlan, proposal.tabular_json, what) if proposal.tabular_json else None
    if not text:
        return Terms()
    if proposal.kind == "query":
        return Terms(query=validate_json(Query, text, what), tabular=tabular)
    return Terms(plan=validate_json(Plan, text, what), tabular=tabular)


def outline_tabular(tabular: TabularPlan, num_sites: int) -> Plan:
    """Return the run of a tabular plan as far as it is known before the statistics, or raise ``ConfigError``."""
    draft = validate(Plan, draft_plan(tabular, num_sites), f"the plan {tabular.name!r}")
    return resolve(draft, num_sites, calibrate=False).plan


def is_part_of(terms: Terms, tabular: TabularPlan, num_sites: int) -> bool:
    """Return whether a query or run is one that a tabular plan leads to among ``num_sites`` sites."""
    columns = {tabular.tabular.target, *tabular.tabular.features}
    if (query := terms.query) is not None:
        has_only_profiles = not query.analyses and all(question.kind == "profile" for question in query.questions)
        is_protected = query.noise is not None and query.min_sites >= num_sites
        has_columns = {*query.columns} <= columns and query.dictionary == tabular.used_dictionary
        return has_only_profiles and is_protected and has_columns
    if (plan := terms.plan) is None:
        return False
    try:
        draft = outline_tabular(tabular, num_sites)
    except ConfigError:
        return False
    target, features = (plan.training.parameters.get(name) for name in ("target", "features"))
    has_columns = target == tabular.tabular.target and isinstance(features, list) and {*features} <= columns
    return has_columns and _sketch(plan) == _sketch(draft) and not _find_weakening(draft, plan)


def _sketch(plan: Plan) -> tuple[object, ...]:
    """Return the settings of a tabular run that decide who learns what, and that no statistic affects."""
    return (
        (plan.task, plan.coordinator, plan.protection, plan.aggregator.name, plan.secure.fallback, plan.secure.noise),
        (_dump(plan.algorithm), _dump(plan.split), plan.example_privacy is None, plan.shares_noise),
        (plan.evaluation.protection, plan.evaluation.every, plan.evaluation.privacy is None),
        plan.training.parameters.get(DICTIONARY),
    )


def find_increase(before: Plan, after: Plan) -> str:
    """Check an amended or extended plan against the earlier one."""
    was, now = before.cohort, after.cohort
    added = {*now.sites} - {*was.sites} if was.sites else {site for site in was.exclude if now.admits(site)}
    if added or (was.sites and not now.sites):
        return "more sites"
    old, new = _dump_fixed(before), _dump_fixed(after)
    changed = [key for key in old | new if old.get(key) != new.get(key)]
    return _find_weakening(before, after) or (f"another {changed[0]}" if changed else "")


def _find_weakening(before: Plan, after: Plan) -> str:
    if after.rounds > before.rounds:
        return f"{after.rounds} rounds instead of {before.rounds}"
    floors = zip(_list_floors(before), _list_floors(after), strict=True)
    return "results of fewer sites" if any(new < old for old, new in floors) else ""


def _list_floors(plan: Plan) -> tuple[int, ...]:
    return plan.fewest_updates, plan.secure.min_sites, plan.secure.min_honest, plan.buffer.size if plan.buffer else 0


def _dump_fixed(plan: Plan) -> dict[str, Any]:
    """Return the keys of a plan that must not change at all."""
    free: dict[str, Any] = {
        "rounds": True,
        "cohort": {*LIMITS, "sites", "exclude", "minimum", "count", "quorum"},
        "buffer": {"size"},
        "secure": {"min_sites", "min_honest"},
        "evaluation": {"target"},
    }
    return plan.model_dump(mode="json", exclude=free)


def find_excess(plan: Plan, assignment: Assignment, signed_rounds: int = 0) -> str:
    """Check an assignment against a plan, which was first signed with ``signed_rounds`` rounds."""
    work, peers = assignment.work, assignment.peers
    last = plan.rounds + (SPARE_ROUNDS if plan.mode.hides_updates else 0)
    noised = [privacy for privacy in (plan.example_privacy, plan.evaluation.privacy) if privacy is not None]
    # An extended run with DP still announces its original rounds, over which the site spreads a target ε.
    if work.round > last or (assignment.rounds > plan.rounds and not noised):
        return f"more than {plan.rounds} rounds"
    if assignment.rounds < signed_rounds and any(privacy.target_epsilon for privacy in noised):
        return f"the noise of {assignment.rounds} rounds instead of {signed_rounds}"
    if (work.phase is Phase.EVALUATE or (peers and peers.evaluates)) and not plan.evaluation.every:
        return "an evaluation"
    if (work.phase is Phase.PREPARE or assignment.staleness) and plan.buffer is None:
        return "an asynchronous round"
    if assignment.protection not in _list_modes(plan):
        return f"the protection {assignment.protection}"
    if assignment.examples_per_weight not in (0, plan.secure.examples_per_weight):
        return "other weights"
    if (chosen := assignment.chosen_compression) and not (plan.adapts_uploads and chosen.name in (FULL, *CODECS)):
        return "another compression"
    evaluation = plan.evaluation if plan.evaluation.protected else None
    rule = RoundDescriptor.from_bytes(assignment.committee.descriptor).aggregator if assignment.committee else None
    pairs = {
        "task": (assignment.task, plan.task),
        "seed": (assignment.seed, plan.seed),
        "aggregator.buffers": (assignment.local_buffers, plan.aggregator.buffers == "local"),
        "aggregator.name": ((rule or plan.aggregator).name, plan.aggregator.name),
        "training": (_dump(assignment.training, "stated_defaults"), _dump(plan.training, "stated_defaults")),
        "privacy": (_dump(assignment.privacy), _dump(plan.example_privacy)),
        "evaluation": (_dump(assignment.evaluation, "target"), _dump(evaluation, "target")),
        "algorithm": (_dump(assignment.algorithm), _dump(plan.algorithm)),
        "split": (_dump(assignment.split), _dump(plan.split)),
        "gossip": (_dump(peers.settings if peers else None), _dump(plan.gossip)),
        "compression": (_dump(assignment.compression), _dump(plan.upload_compression if work.phase.trains else None)),
    }
    return next((f"another {key}" for key, (asked, planned) in pairs.items() if asked != planned), "")


def find_session_excess(plan: Plan, session: SessionDescriptor) -> str:
    """Check the secure aggregation of an update against a plan."""
    if (mode := session.mode.name.lower()) not in _list_modes(plan):
        return f"the protection {mode}"
    if session.mode is Mode.MASKS and session.needed_survivors < plan.secure.min_sites:
        return f"a sum of {session.needed_survivors} sites instead of {plan.secure.min_sites}"
    return "a sum without noise" if plan.secure.noise != "none" and session.noise is Noise.NONE else ""


def _list_modes(plan: Plan) -> set[str]:
    """Return the plan's protection and the mode that it may fall back to."""
    fallback = plan.secure.fallback or ("shares" if plan.protection == "sketch" else "none")
    return {plan.protection} if fallback == "none" else {plan.protection, fallback}


def _dump(table: Settings | None, *ignored: str) -> dict[str, Any] | None:
    return None if table is None else table.model_dump(mode="json", exclude={*ignored})
