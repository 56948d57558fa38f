"""Dry runs: fit a plan as its submission would, and have the sites review it. Nothing is stored."""

from __future__ import annotations

import json
from collections.abc import Mapping

from ...core.notice import Notice
from ...models.layout import Layout
from ...plan import Plan
from ...planning.notices.evaluation import check_exact_metrics
from ...planning.notices.sources import list_plan_notices
from ...planning.privacy_statement import describe_planned_privacy
from ...planning.sampling import count_sites_to_answer
from ...protos.bounds import require_digest, require_model_size, require_queries
from ...protos.messages import StudyReview
from ...protos.objections import STATISTICS_REFUSED
from ...protos.v1 import operations_pb2
from ..api.results import RunReview, SiteReview
from ..federation import Federation
from ..monitoring.notice_sources.code import check_code
from ..protection.committee.candidates import describe_missing_committee
from ..protection.earlier_runs import trace_lineage
from ..rounds.shortfall import format_reasons
from ..storage.site_code import CodePeriod
from ..studies.code import find_code_conflict
from ..studies.review import ask_sites, describe_exposure, describe_left_out, describe_offline, list_training_notices
from ..studies.verdict import count_needed, judge_reviews, refuses
from .submission import check_submission, fit_to_model, list_submission_notices, read_plan
from .views import describe_notice


async def review_run(fed: Federation, request: operations_pb2.ReviewRunRequest) -> RunReview:
    """Return the verdict on a plan, with each site's answer.

    Raises:
        ConfigError, MessageTooLarge: A submission would be refused with this error.
    """
    submission = await check_submission(fed, read_plan(request.plan_json), request.stated_keys)
    require_model_size(request.model_bytes, fed.config.limits.max_model_bytes)
    layout = Layout.from_json(request.layout_json).with_needs_scale(request.needs_scale)
    spec = await fit_to_model(submission, layout)
    sha256 = request.model_sha256 and require_digest(request.model_sha256, "model_sha256")
    notices = [*list_plan_notices(spec.plan), *list_submission_notices(fed, spec, trace_lineage(fed, sha256))]
    queries = tuple(request.queries_json)
    require_queries(queries, "the queries of a study")
    answers = await ask_sites(fed, spec.plan, sha256, queries)
    if not queries:  # they state the whole cost
        notices += _describe_unknown_cost(spec.plan, answers)
    notices += list_training_notices({site: one for site, one in answers.items() if isinstance(one, StudyReview)})
    willing = {site: one for site, one in answers.items() if isinstance(one, StudyReview) and not refuses(one)}
    for warning in check_exact_metrics(spec.plan, willing.values()):
        notices = [*(one for one in notices if one.code != warning.code), warning]
    state, reason = _judge(fed, spec.plan, sha256, answers, waits_for_all=submission.waits_for_all)
    reviews = {site: one for site, one in answers.items() if isinstance(one, StudyReview)}
    vetoes = {site: str(one) for site in reviews for one in reviews[site].objections if one.rule == STATISTICS_REFUSED}
    if vetoes:
        state, reason = "refused", f"the statistics need every site; {format_reasons(vetoes)}"
    if spec.plan.cohort.same_code and state != "refused" and (conflict := find_code_conflict(willing)):
        state, reason = "refused", conflict
    notices += check_code({site: [CodePeriod(1, one.code)] for site, one in willing.items() if one.code})
    sites = tuple(_describe_answer(site, answers[site]) for site in sorted(answers))
    plan = stated = json.loads(spec.plan.model_dump_json())
    if {site.metrics for site in sites} - {"none"} == {"private"}:  # the plan alone would imply exact metrics
        notices = [notice for notice in notices if notice.code != "evaluation_exact"]
        stated = plan | {"evaluation": plan["evaluation"] | {"privacy": True}}
    return RunReview(
        state=state,
        reason=reason,
        sites=sites,
        plan=plan,
        privacy=describe_planned_privacy(stated),
        notices=tuple(map(describe_notice, notices)),
    )


def _describe_unknown_cost(plan: Plan, answers: Mapping[str, StudyReview | str]) -> list[Notice]:
    has_budget = any(isinstance(answer, StudyReview) and answer.has_budget for answer in answers.values())
    privacy = plan.example_privacy
    if not has_budget or (privacy is not None and privacy.target_epsilon is not None):
        return []
    if privacy is None and plan.secure.noise == "none":
        return []
    text = (
        "The plan has no target_epsilon, so a dry run cannot tell whether it fits the sites' budgets. The sites check "
        "that after submission, before anything is spent."
    )
    return [Notice("cost_unknown", text, "info")]


def _judge(
    fed: Federation, plan: Plan, sha256: str, answers: Mapping[str, StudyReview | str], *, waits_for_all: bool
) -> tuple[str, str]:
    """Return the verdict on the reviews, or the state "blocked" if the first round lacks sites or a roster."""
    reviews = {site: answer for site, answer in answers.items() if isinstance(answer, StudyReview)}
    if exposure := describe_exposure(fed, reviews, sha256):
        return "refused", exposure
    if waits_for_all and (left_out := describe_left_out(fed, plan, reviews)):
        return "refused", left_out
    verdict = judge_reviews(plan, reviews, answers.keys(), waits_for_all=waits_for_all)
    if verdict.state == "refused":
        return verdict.state, verdict.reason
    obstacles = []
    connected = answers.keys() & fed.available(plan.task)
    offline = format_reasons({site: describe_offline(fed, site) for site in answers.keys() - connected})
    willing = connected - {site for site, review in reviews.items() if refuses(review)}
    missing = f"; missing: {offline}" if offline else ""
    if len(connected) < count_needed(plan):  # a site that refuses still counts towards cohort.minimum
        obstacles.append(f"{len(connected)} of {count_needed(plan)} needed sites offer the task {plan.task!r}{missing}")
    elif len(willing) < count_sites_to_answer(plan):
        obstacles.append(f"{len(willing)} of {count_sites_to_answer(plan)} needed sites accept it{missing}")
    elif judge_reviews(plan, reviews, connected, waits_for_all=waits_for_all).state == "refused":
        obstacles.append(f"the sites' objections rule it out without {offline}")
    if plan.mode.hides_updates and fed.rosters.latest() is None:
        obstacles.append("it needs a roster of the sites, from 'foedus roster sign'")
    elif plan.protection == "committee" and fed.rosters.latest_committee() is None:
        obstacles.append("it needs a roster that names a committee, from 'foedus roster sign'")
    elif plan.protection == "committee" and (absent := describe_missing_committee(fed)):
        obstacles.append(absent)
    if obstacles:
        return "blocked", "; ".join(obstacles)
    return verdict.state, verdict.reason


def _describe_answer(site: str, answer: StudyReview | str) -> SiteReview:
    if isinstance(answer, str):
        return SiteReview(site=site, absence=answer, objections=(), metrics="", has_budget=False)
    objections = tuple(sorted(answer.objections, key=lambda one: one.scope != "study"))
    return SiteReview(
        site=site, absence="", objections=objections, metrics=answer.metrics, has_budget=answer.has_budget
    )
