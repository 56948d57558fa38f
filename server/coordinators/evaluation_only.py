"""A run with ``rounds = 0``. Its only round opens with the submitted model committed, and the cohort evaluates it."""

from __future__ import annotations

from ...errors import SiteVeto
from ...protos.messages import Phase, Work
from ..federation import Federation
from ..rounds.evaluation import finish_evaluation
from ..rounds.evaluation_retries import retry_failures
from ..rounds.responses import collect_responses
from ..rounds.retries import wait_to_retry
from ..rounds.selection_state import will_refuse
from ..rounds.shortfall import diagnose
from ..storage.records import Participation, Round, Run, Verdict


async def evaluate_submitted_model(fed: Federation, run: Run, round: Round) -> Round:
    """Have the cohort evaluate the model, and wait for its quorum as a round of training would."""
    work = Work(run.id, round.number, Phase.EVALUATE)
    if not fed.protection(run.plan.evaluation.protection).is_pooling(work):
        await _collect(fed, run, round, work)
    return await finish_evaluation(fed, run, round)


async def _collect(fed: Federation, run: Run, round: Round, work: Work) -> None:
    while True:
        parts = _list_parts(fed, work)
        await collect_responses(fed, run, round, work, parts, target=len(parts), quorum=0)
        await retry_failures(fed, run, round, work)
        parts = [part for part in _list_parts(fed, work) if run.plan.cohort.admits(part.site)]
        if sum(part.verdict is Verdict.ACCEPTED for part in parts) >= (run.plan.cohort.quorum or round.quorum):
            return
        awaited = [part for part in parts if _may_answer_later(part)]
        if not awaited:
            return
        silent = [part.site for part in awaited if part.verdict is Verdict.ASKED]
        shortfall = diagnose(fed, awaited, silent, spare=len(awaited))
        if not await wait_to_retry(fed, run, round, shortfall):
            return
        for part in awaited:
            if part.verdict is Verdict.REFUSED and fed.participations.find(work, part.site) == part:
                fed.participations.settle(work, part.site, Verdict.ASKED)


def _may_answer_later(part: Participation) -> bool:
    """Return whether a site is silent or refuses only for now, as outside its hours. Neither has charged its budget."""
    if part.verdict is Verdict.ASKED:
        return True
    return part.verdict is Verdict.REFUSED and part.code == SiteVeto.__name__ and not will_refuse(part)


def _list_parts(fed: Federation, work: Work) -> list[Participation]:
    return fed.participations.in_phase(work.run, work.round, work.phase)
