"""The plans that older sites cannot follow, and those that older submitters have signed."""

from __future__ import annotations

from ...core.configuration import validate_json
from ...core.site_names import format_sites
from ...errors import ConfigError
from ...plan import AGREEMENT, ROBUST, TUNED_STEPS, Plan, spread_steps
from ...privacy.submitters.statements import RunRequest, SignedStatement
from ...protos.features import (
    PRIVATE_COORDINATORS,
    find_required_level,
    find_rule_level,
    has_noise_units,
    list_required_levels,
    needs_short_rounds,
)
from ...protos.levels import Level, read_level
from ...protos.messages import STUDY_APPROVAL
from ..federation import Federation
from ..sessions import LiveSession


def find_submitter_level(plan: Plan, signed: SignedStatement, stated_level: int, level_of_sites: Level) -> Level:
    """Return the level of the client that has signed a run. Sites verify the run against what it has signed.

    Clients before 0.6.0 state none. Their level shows in what the signed plan lacks, unless the sites explain that.

    Args:
        plan: The plan as it is fitted for current parties.
    """
    highest = read_level(stated_level) if stated_level else Level.V0_5
    request = signed.statement.request
    if plan.leaves_rounds_open or not isinstance(request, RunRequest):  # clients before 0.5.0 always state rounds
        return highest
    for level, exceeds in ((Level.V0_3, _exceeds_0_3), (Level.V0_4, needs_short_rounds)):
        if level < level_of_sites and exceeds(plan):
            fitted = validate_json(Plan, request.plan_json, "the signed plan")
            if fitted.aggregator.name != ROBUST and not exceeds(fitted):
                return level
    return highest


def _exceeds_0_3(plan: Plan) -> bool:
    return plan.sites_choose_steps or plan.aggregator.name == AGREEMENT or has_noise_units(plan)


def would_misread(plan: Plan, session: LiveSession) -> bool:
    """Return whether a site cannot follow the private training of a plan that was fitted without it."""
    if session.level < find_required_level(plan):
        return True
    if plan.mode.hides_updates and session.level < find_rule_level(plan.aggregator):
        return True
    if session.level > Level.V0_3 or STUDY_APPROVAL not in session.hello.features:
        return False
    # Release 0.3.0 takes any other steps for the author's, and then refuses the jobs as outside the approved plan.
    return plan.sites_choose_steps and plan.training.steps != spread_steps(TUNED_STEPS, plan.rounds)


def require_approvable(fed: Federation, plan: Plan) -> None:
    """Refuse a plan with ``rounds = 0`` that would wait forever, because a site of 0.3.0 cannot read and approve it."""
    outdated = []
    for session in filter(None, map(fed.sessions.get, filter(plan.cohort.admits, fed.available(plan.task)))):
        if STUDY_APPROVAL in session.hello.features and session.level < Level.V0_4:
            outdated.append(session.site)
    if outdated:
        raise ConfigError(
            f"a run that only evaluates cannot be approved at {', '.join(sorted(outdated))}, whose foedus is too old",
            hint="upgrade foedus there to 0.4.0 or newer, or choose the other sites with --site or cohort.sites",
        )


def require_private_coordinator(fed: Federation, plan: Plan) -> None:
    """Refuse a run that would go on without its older sites, and spend the budgets of the others."""
    needed = list_required_levels(plan).get(PRIVATE_COORDINATORS)
    if needed is None:
        return
    sites = filter(plan.cohort.admits, fed.available(plan.task, peers=plan.gossip is not None))
    older = sorted(site for site in sites if fed.sessions.get_level(site) < needed)
    if older:
        raise ConfigError(
            f"the foedus at {format_sites(older)} lacks {PRIVATE_COORDINATORS}",
            hint='upgrade it, list these sites in cohort.exclude, or set coordinator = "synchronous"',
        )
