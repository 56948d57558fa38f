"""Rounds that were lost in a restore: how a run continues after them, and their records.

A plain run repeats them. Any other run skips their numbers, because masks, noise and the sites' safeguards are bound to
a round number. Its lost rounds are stored without a model and charged to its privacy account. Unless the run has ended,
it gets as many new rounds. Under distributed DP, each lost round is charged at the cost of the last known one; the
sites' ledgers have the exact costs.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass, replace

from sqlalchemy import BigInteger, Select, Update, bindparam, cast, func, select, update

from ....errors import StaleRound
from ....plan import Plan
from ....privacy.accounting.run_account import attach_budget, compose_round, read_account
from ....privacy.events import Event
from ....privacy.guarantee import DELTA
from ....privacy.mechanisms.central_dp import build_round_events, rounds_within_budget
from ....privacy.secagg.parameters.descriptor import SessionDescriptor
from ....protos.bounds import MAX_ROUND
from ....protos.messages import Phase, Work
from ...federation import Federation
from ...rounds.buffer import make_training_work
from ...rounds.dp_step import find_secagg_event
from ...rounds.protection import get_protection
from ...storage.audit_log import append_event, concerns_run
from ...storage.database import Connection, Upsert, given, json_value, matching
from ...storage.database.schema import EVENTS, NOISE_SECRETS, PARTICIPATIONS, ROUNDS, RUNS
from ...storage.gossip import select_trained_model
from ...storage.noise import forget_secrets, load_accounts
from ...storage.participations import ask, locate
from ...storage.records import Round, RoundState, Run, RunState

LOST = "lost when the server was restored"
OPEN = (RoundState.COLLECTING, RoundState.CLOSED)
ENDED = (RunState.FINISHED, RunState.STOPPED)
_BASES = ("base_sha256", "base_optimizer_sha256", "base_aggregator_sha256")


@dataclass(frozen=True, slots=True)
class Loss:
    """Evidence that the server has lost rounds of a run.

    Attributes:
        through: The highest round that had begun.
        unix_seconds: When it had, or None if that is unknown.
        allows_repeats: Whether all sites are known to accept another secure aggregate from the same model.
        extended_after: The last round before the run's latest extension at that time, or 0.
    """

    through: int
    unix_seconds: float | None = None
    allows_repeats: bool = False
    extended_after: int = 0


def repeats_rounds(plan: Plan) -> bool:
    """Return whether a run can repeat lost rounds under their own numbers."""
    masked = plan.mode.hides_updates or plan.evaluation.is_pooled
    return not masked and plan.site_privacy is None and plan.gossip is None


def list_lost_rounds(fed: Federation, run: Run, loss: Loss) -> range:
    """Return the round numbers to skip, starting with the first unfinished round. Empty if the loss is covered."""
    last = fed.rounds.last(run.id)
    first = last.number + (last.state not in OPEN) if last else 1
    count = loss.through + 1 - first
    if loss.unix_seconds is not None and (run.plan.site_privacy or run.plan.secure.noise != "none"):
        # The run may have moved on since the restore. Its new rounds do not pay for the lost ones.
        ((shared, charged),) = fed.runs.store.query(_select_known_rounds, run=run.id, then=loss.unix_seconds)
        count = max(count, loss.through - min(shared, first - 1) - charged)
        if count > 0 and last and last.state in OPEN and last.started > loss.unix_seconds and last.mode.hides_updates:
            count += 1  # the abandoned sum may have been unmasked too
    return range(first, first + count)


def skip_rounds(fed: Federation, run: Run, lost: range, loss: Loss) -> str:
    """Record lost rounds in one transaction. If the run cannot continue, stop it and return the reason."""
    plan = run.plan
    if run.state not in ENDED and plan.trains and not _uses_tree(plan):  # a tree's cost depends on its rounds
        # Gossip loses no training, because the sites hold the models. It needs only a round for the global merge.
        rounds = max(plan.rounds + (0 if plan.gossip else len(lost)), lost.stop)
        plan = plan.model_copy(update={"rounds": min(rounds, MAX_ROUND)})
    accounts, last = _charge(fed, run, plan, lost, loss), fed.rounds.last(run.id)
    obstacle = _find_obstacle(run, accounts)
    reason = obstacle and describe_obstacle(run, obstacle)
    now = max(fed.clock.now(), (loss.unix_seconds or 0) + 0.001)  # the new machine's clock may be behind
    with fed.runs.store.transaction(f"recording the lost rounds of run {run.id}") as db:
        _insert_rounds(db, run, last, lost, accounts, now)
        if plan.mode.hides_updates:
            _record_exposure(db, Work(run.id, lost.start, Phase.TRAIN), last, allows_repeats=loss.allows_repeats)
        _cancel_work(db, run, lost.start)
        fields = {"run": run.id, "first": lost.start, "round": lost[-1], "account": accounts[-1]}
        append_event(db, now, "rounds_lost", fields)
        if reason:
            db.update(RUNS, {"id": run.id}, state=RunState.STOPPED, reason=reason)
            forget_secrets(db, run.id)
            append_event(db, now, "run_stopped", {"run": run.id, "reason": reason})
        else:
            calibrated_rounds = run.announced_rounds if has_site_target(plan) else 0
            db.update(RUNS, {"id": run.id}, calibrated_rounds=calibrated_rounds)
            if plan.rounds != run.plan.rounds:
                db.update(RUNS, {"id": run.id}, plan_json=plan.model_dump_json())
    if not plan.retired:
        get_protection(fed, plan.protection).forget(run, lost[-1])
    fed.inbox.forget_run(run.id)
    return reason


def has_site_target(plan: Plan) -> bool:
    """Return whether the sites calibrate their noise to a target ε over the plan's rounds."""
    settings = (plan.example_privacy, plan.evaluation.privacy)
    return any(privacy is not None and privacy.target_epsilon is not None for privacy in settings)


def describe_obstacle(run: Run, obstacle: str) -> str:
    """Explain why a restored run cannot continue, and how to go on from its last model."""
    if run.plan.gossip is not None:
        step = f"Export a site's latest model there with 'foedus site model {run.id}' and submit a new run from it."
    else:
        step = f"Submit a new run from 'foedus run fetch {run.id} last FILE'; its ε adds to this run's."
    return f"the server was restored from a backup, and {obstacle}. {step}"


def _uses_tree(plan: Plan) -> bool:
    return plan.site_privacy is not None and plan.site_privacy.mechanism == "tree"


def _find_obstacle(run: Run, accounts: Sequence[str]) -> str:
    gossip, privacy = run.plan.gossip, run.plan.site_privacy
    if run.state is RunState.STOPPED:
        return ""
    if gossip is not None and (gossip.hands_on or gossip.mixing == "choco" or gossip.topology == "leader"):
        return f"{gossip.mixing!r} mixing in the topology {gossip.topology!r} needs the record of the lost rounds"
    if run.state is RunState.FINISHED:  # an extension checks the budget itself, and starts a new tree
        return ""
    if not run.plan.trains:
        return "the run's only evaluation was lost"
    if _uses_tree(run.plan):
        return "tree aggregation needs the noise of the lost rounds"
    if privacy is not None and (account := read_account(accounts[-1])).rounds_left == 0:
        return f"the lost rounds used up the privacy budget: ε = {account.epsilon:.4g} of {privacy.target_epsilon:g}"
    return ""


def _charge(fed: Federation, run: Run, plan: Plan, lost: range, loss: Loss) -> list[str]:
    """Return an account for each lost round, as if it had been released, or "" if there is no site-level DP.

    All state the ε after the last of them. If no session of a run with distributed DP is known, its next release
    charges the lost rounds instead.
    """
    before, privacy = [read_account(text) for text in load_accounts(fed.runs.store, run.id)], plan.site_privacy
    if _uses_tree(plan):
        events = [_list_lost_trees(fed, run, lost, loss), *[()] * (len(lost) - 1)]
    elif privacy is not None:
        events = [build_round_events(plan, number) for number in lost]
    elif before:
        events = [before[-1].events[-1:]] * len(lost)
    else:
        descriptor = fed.secagg.records.first_descriptor(run.id)
        event = find_secagg_event(SessionDescriptor.from_bytes(descriptor)) if descriptor else None
        if event is None:
            return [""] * len(lost)
        events = [(event,)] * len(lost)
    total = compose_round(
        before, tuple(event for each in events for event in each), privacy.delta if privacy else DELTA
    )
    if privacy is not None and privacy.target_epsilon is not None:
        left = max(0, rounds_within_budget(plan) - len(before) - len(lost))
        total = attach_budget(total, privacy.target_epsilon, left)
    return [replace(total, events=each).to_json() for each in events]


def _list_lost_trees(fed: Federation, run: Run, lost: range, loss: Loss) -> tuple[Event, ...]:
    """Return an event for each noise tree of the lost rounds that the run's account does not cover.

    A tree is charged in full in its first round, and each extension starts a new one.
    """
    offset, (committed, _) = run.extended_after, fed.rounds.last_model(run.id) or (0, "")
    end = committed if run.state is RunState.FINISHED else run.plan.rounds
    sizes = []
    if lost[-1] > loss.through:  # the run has moved on since the restore, and released nodes again with other noise
        sizes.append(end - min(offset, loss.extended_after))
    elif lost.start == offset + 1:
        sizes.append(end - offset)
    if loss.extended_after > offset:
        sizes += [loss.extended_after - end, loss.through - loss.extended_after]
    elif loss.through > end:  # the lost extension was longer than the one made since the restore
        sizes = [loss.through - min(offset, loss.extended_after)]
    plans = [run.plan.model_copy(update={"rounds": size}) for size in sizes if size > 0]
    return tuple(event for plan in plans for event in build_round_events(plan, 1))


def _insert_rounds(
    db: Connection, run: Run, last: Round | None, lost: range, accounts: Sequence[str], now: float
) -> None:
    base = last.latest if last else (run.initial_sha256, None, None)
    (clip_norm,) = db.execute(
        lambda: select(ROUNDS.c.next_clip_norm).where(matching(ROUNDS, "run", "number")),
        run=run.id,
        number=lost.start - 1,
    ).fetchone() or (None,)
    shared = dict(zip(_BASES, base, strict=True)) | {
        "run": run.id,
        "available": json.dumps(sorted(last.available if last else ())),
        "protection": run.plan.protection,
        "started": now,
        "finished": now,
        "next_clip_norm": clip_norm,
    }
    rows = [shared | {"number": number, "account": account} for number, account in zip(lost, accounts, strict=True)]
    db.executemany(_upsert_lost_round, rows)
    db.execute(
        lambda: NOISE_SECRETS.delete().where(
            matching(NOISE_SECRETS, "run"), NOISE_SECRETS.c.round >= bindparam("first")
        ),
        run=run.id,
        first=lost.start,
    )


def _record_exposure(db: Connection, work: Work, last: Round | None, *, allows_repeats: bool) -> None:
    """Record the first lost round as unmasked, so that ``repeated_starts`` guards later sums from its model.

    If its cohort is unknown, any available site may have been in it. A site is strict unless it has said otherwise.
    """
    cohort = db.execute(
        lambda: select(1).where(matching(PARTICIPATIONS, "run", "round", "phase")), **locate(work)
    ).fetchall()
    if last is not None and not cohort:
        ask(db, work, last.available)
    if allows_repeats:
        db.update(PARTICIPATIONS, locate(work), summed=1, allows_repeats=1)
    else:
        db.execute(_update_exposure, **locate(work))


def _cancel_work(db: Connection, run: Run, first: int) -> None:
    """Close the assignments, buffered updates and evaluations that the backup had open. The sites have moved on."""
    db.execute(  # these sites hold a gossip model, and later rounds must not treat them as new
        lambda: (
            update(PARTICIPATIONS)
            .where(matching(PARTICIPATIONS, "run", phase="mix", verdict="asked"))
            .values(verdict="accepted", sha256=select_trained_model())
        ),
        run=run.id,
    )
    buffered = "" if run.plan.buffer is None else make_training_work(run, first).phase
    db.execute(_update_open_work, run=run.id, first=first, buffered=buffered)
    db.update(ROUNDS, {"run": run.id, "state": "committed"}, state="evaluated")


def _select_known_rounds() -> Select[int, int]:
    """Return a query for the last round that had closed by ``then``, and the number of lost ones charged since."""
    closed = select(func.max(cast(json_value(EVENTS.c.fields, "round"), BigInteger))).where(
        EVENTS.c.unix_seconds <= bindparam("then"),
        EVENTS.c.name.in_(("round_closed", "round_spent", "rounds_lost")),
        concerns_run(),
    )
    charged = select(func.count()).where(matching(ROUNDS, "run", state="lost"), ROUNDS.c.finished > bindparam("then"))
    return select(func.coalesce(closed.scalar_subquery(), 0), charged.scalar_subquery())


def _upsert_lost_round() -> Upsert:
    changes = {**given("finished", "account", "next_clip_norm"), "state": "lost", "reason": LOST}
    blank = {"attempt": 1, "target": 0, "quorum": 0, "training_metrics": "{}", "evaluation_metrics": "{}"}
    values = {**given("run", "number", "available", "protection", "started", *_BASES), **blank, **changes}
    return Upsert(ROUNDS, values, changes)


def _update_exposure() -> Update:
    sent = PARTICIPATIONS.alias("sent")
    uploads = matching(sent, "run", site=PARTICIPATIONS.c.site, phase="train") & sent.c.sha256.is_not(None)
    latest = select(sent.c.allows_repeats).where(uploads).order_by(sent.c.round.desc()).limit(1).scalar_subquery()
    found = update(PARTICIPATIONS).where(matching(PARTICIPATIONS, "run", "round", "phase"))
    return found.values(summed=1, allows_repeats=func.coalesce(latest, 0))


def _update_open_work() -> Update:
    part, first = PARTICIPATIONS.c, bindparam("first", type_=BigInteger)
    is_lost = (part.phase == "train") & (part.round >= first)
    is_buffered = (part.phase == bindparam("buffered")) & (func.coalesce(part.combined_in, first) >= first)
    is_open = (part.verdict == "asked") | (part.verdict == "accepted") & (is_lost | is_buffered)
    found = update(PARTICIPATIONS).where(matching(PARTICIPATIONS, "run"), is_open)
    return found.values(verdict="absent", code=StaleRound.__name__, reason=LOST, combined_in=None)
