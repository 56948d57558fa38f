"""What a site is asked to do, rebuilt from the records whenever it has to be said (again)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from ...errors import FoedusError
from ...privacy.mechanisms.central_dp import expected_sites, sampling_probability
from ...privacy.secagg.planning.session import is_example_weighted
from ...protos.messages import Assignment, Outcome, Phase, Release, Work
from ..federation import Federation
from ..model_update.staleness import tabulate_staleness_weights
from ..storage.records import ALIVE, EXCLUDED, Round, RoundState, Run, RunState, Verdict, with_protection
from .buffer import list_buffered, list_training, make_training_work
from .peers import build_peers

RECENT_RUNS = 20

_ASKING = {RoundState.COLLECTING: Phase.TRAIN, RoundState.COMMITTED: Phase.EVALUATE}
_GOSSIPING = {RoundState.COLLECTING: Phase.TRAIN, RoundState.CLOSED: Phase.MIX, RoundState.COMMITTED: Phase.UNITE}


def list_open_work(fed: Federation, run: Run) -> set[Work]:
    """What a run's sites are being asked for by its rounds: the newest, and one whose model has yet to be measured."""
    asking = _ASKING if run.plan.gossip is None else _GOSSIPING
    last = fed.rounds.last(run.id)
    rounds = [*fed.rounds.list_committed(run.id), *([last] if last else [])]
    return {Work(run.id, round.number, asking[round.state]) for round in rounds if round.state in asking}


def build_assignment(fed: Federation, run: Run, round: Round, phase: Phase) -> Assignment:
    """The same words for every site of the cohort: nothing in them is personal."""
    model_sha256, plan = _model_of(round, phase), with_protection(run, round.protection).plan
    assert model_sha256 is not None  # noqa: S101  (a committed round has a model)
    asked = make_training_work(run, round.number).phase
    return Assignment(
        work=Work(run.id, round.number, phase),
        run_name=run.name,
        task=run.plan.task,
        model_sha256=model_sha256,
        model_bytes=fed.blobs.path(model_sha256).stat().st_size,
        layout_sha256=fed.layout(model_sha256).digest,
        training=run.plan.training,
        cohort_size=_cohort_size(fed, run, round, phase),
        rounds=run.plan.rounds,
        deadline_seconds=run.plan.cohort.deadline_seconds,
        seed=run.plan.seed,
        local_buffers=run.plan.aggregator.buffers == "local",
        protection=round.protection,
        examples_per_weight=plan.secure.examples_per_weight if is_example_weighted(plan) else 0,
        privacy=run.plan.example_privacy,
        evaluation=run.plan.evaluation if run.plan.evaluation.protected else None,
        peers=build_peers(fed, run, round, phase),
        staleness=tabulate_staleness_weights(run.plan.buffer)
        if run.plan.buffer and phase.trains and phase is not asked
        else (),
    )


def _cohort_size(fed: Federation, run: Run, round: Round, phase: Phase) -> int:
    if run.plan.buffer is not None and phase is make_training_work(run, round.number).phase:
        return min(run.plan.buffer.size, len(round.available))  # so many are in one model
    if phase is Phase.TRAIN and sampling_probability(run.plan) < 1:
        return expected_sites(run.plan)  # how many were drawn must be known to nobody else
    return fed.participations.num_asked(Work(run.id, round.number, phase))


def list_outstanding(fed: Federation, site: str) -> Iterator[Assignment]:
    """All that a site was asked and has not answered, over all running runs.

    A run that cannot say it, since its model is gone or damaged, is held: the others go on.
    """
    for run, round, work in _asked(fed, site, (RunState.RUNNING,)):
        try:
            order = build_assignment(fed, run, round, work.phase)
        except FoedusError as error:
            fed.hold(run.id, str(error))
            continue
        yield order


def list_releases(fed: Federation, site: str) -> Iterator[Release]:
    """What a site that comes back need not keep any longer: it may have missed that it was told so."""
    for run in fed.runs.recent(RECENT_RUNS):
        done = _rounds_done(fed, run, site)
        if done and fed.participations.has_participated(run.id, site):
            work = Work(run.id, done, Phase.TRAIN)
            part = fed.participations.find(work, site)
            round = fed.rounds.find(run.id, done)
            if part is not None and part.code == EXCLUDED:
                yield Release(work, Outcome.REJECTED, part.reason)
            elif round is not None and round.state is RoundState.SPENT:
                yield Release(work, Outcome.CANCELLED, round.reason)
            else:
                yield Release(work, Outcome.COUNTED)
        yield from _let_go(fed, run, site)


def _let_go(fed: Federation, run: Run, site: str) -> Iterator[Release]:
    """A secure sum that is still under way may go on without a site: it waits for nothing then."""
    round = fed.rounds.last(run.id)
    if round is not None and round.state is RoundState.COLLECTING and not run.state.terminal:
        work = Work(run.id, round.number, Phase.TRAIN)
        part = fed.participations.find(work, site)
        if part is not None and part.verdict is Verdict.ABSENT:
            yield Release(work, Outcome.LATE, part.reason)


def _rounds_done(fed: Federation, run: Run, site: str) -> int:
    round = fed.rounds.last(run.id)
    if round is None:
        return 0
    if run.state.terminal:
        return round.number
    if run.plan.gossip is not None:
        done = round.number - (round.state is not RoundState.EVALUATED)
        return min([done, *(work.round - 1 for work in _to_mix(fed, run, site))])
    done = round.number - (round.state in (RoundState.COLLECTING, RoundState.CLOSED))
    if run.plan.buffer is not None:
        needed = [number for number, _ in (*list_training(fed, run, site), *list_buffered(fed, run, site))]
        return min([done, *(number - 1 for number in needed)])
    # A late update that is kept counts in the round after its own.
    return done - (run.plan.cohort.late == "keep")


def list_unanswered(fed: Federation, site: str) -> list[Work]:
    """All that a site was asked and has not answered, in paused runs too."""
    return [work for _, _, work in _asked(fed, site, ALIVE)]


def may_fetch(fed: Federation, site: str, model_sha256: str) -> bool:
    """Whether a site was given work with a model that is not over; a paused run's is not."""
    return any(_model_of(round, work.phase) == model_sha256 for _, round, work in _asked(fed, site, ALIVE))


def _asked(fed: Federation, site: str, states: Iterable[RunState]) -> Iterator[tuple[Run, Round, Work]]:
    for run in fed.runs.all(states):
        works = {make_training_work(run, number) for number, _ in list_training(fed, run, site)}
        works |= list_open_work(fed, run) | _to_mix(fed, run, site)
        for work in sorted(works, key=lambda work: work.round):
            round, part = fed.rounds.find(run.id, work.round), fed.participations.find(work, site)
            if round is not None and part is not None and part.verdict is Verdict.ASKED:
                yield run, round, work


def _to_mix(fed: Federation, run: Run, site: str) -> set[Work]:
    """The rounds of a gossip run by whose deliveries a site has yet to mix, over or not: others have their shares."""
    if run.plan.gossip is None:
        return set()
    parts = fed.participations.list_since(Work(run.id, 1, Phase.MIX), site=site, verdict=Verdict.ASKED)
    return {Work(run.id, number, Phase.MIX) for number, _ in parts}


def _model_of(round: Round, phase: Phase) -> str | None:
    return round.model_sha256 if phase is Phase.EVALUATE else round.base_sha256


def make_query_work(id: str) -> Work:
    """A query as a piece of work: a run of one round."""
    return Work(id, 1, Phase.QUERY)
