"""Runs that an earlier server would start and then spoil. The site makes them wait, so that no site is charged."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime

from ....algorithms.tuning.run_structure import require_right_guess
from ....core.configuration import validate_json
from ....errors import ConfigError, Objection
from ....models.structure import find_structure
from ....plan import Plan
from ....protos.levels import LEVELS, Level
from ....protos.messages import StudyProposal, StudyReview
from ....protos.reviews import fit_review
from ...policy import check_code, check_hours
from ...policy.code_approval import load_policy
from ...rounds.isolation.call import Control
from ...rounds.isolation.site_tasks import read_layout, refresh_task
from .assessment import Assessor


def review_for_server(assessor: Assessor, level: Level, proposal: StudyProposal, control: Control) -> StudyReview:
    """Review a run, and object if it guesses the wrong head. A server of 0.4.0 ignores the structure in a review."""
    review = fit_review(assessor.review_proposal(proposal, control), level)
    if not review.structure or LEVELS[level].observes_structure:
        return review
    plan = validate_json(Plan, proposal.request_json, "the plan")
    layout = read_layout(refresh_task(assessor.tasks[plan.task]), control, plan.training)
    try:
        require_right_guess(layout, review.structure)
    except ConfigError as error:
        # After a lasting objection, the server would go on with the older sites.
        objection = Objection("review/head", str(error), remedy="time", code=error.code)
        return replace(review, objections=(*review.objections, objection))
    return review


def find_obstacle_at_0_3(assessor: Assessor, proposal: StudyProposal, control: Control) -> str:
    """Return why a run must not start under a server of 0.3.0, or "".

    With shared noise, only the server can shrink a linear model's initial weights, and that release does not. Whether
    the inputs call for it shows only after round 1 has been charged.
    """
    plan = validate_json(Plan, proposal.request_json, "the plan")
    privacy = plan.example_privacy
    if privacy is None or not plan.shares_noise or plan.task not in assessor.tasks:
        return ""
    if not privacy.tunes("clip_norm") or not privacy.tunes("learning_rate"):
        return ""
    policy = load_policy(assessor.budgets.home)
    if not policy.approve_studies or not policy.has_budget(plan.task):
        return ""
    if assessor.budgets.summarise_runs(proposal.run, 1):  # it has started
        return ""
    task = refresh_task(assessor.tasks[plan.task])
    if check_code(policy, plan.task, task.code_sha256) or check_hours(policy, datetime.now().time()):
        return ""  # the code must not run
    structure = find_structure(read_layout(task, control, plan.training))
    if structure.head is None or structure.body:
        return ""
    return 'a linear model with shared noise needs a newer server: upgrade it, or submit with privacy.noise = "local"'
