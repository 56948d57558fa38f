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
from ...storage.audit_log import append_event
from ...storage.database import Connection
from ...storage.noise import forget_secrets, load_accounts
from ...storage.participations import ask
from ...storage.records import Round, RoundState, Run, RunState

LOST = "lost when the server was restored"
OPEN = (RoundState.COLLECTING, RoundState.CLOSED)
ENDED = (RunState.FINISHED, RunState.STOPPED)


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
        ((shared, charged),) = fed.runs.store.query(
            "SELECT (SELECT coalesce(max(CAST(json_extract(fields, '$.round') AS BIGINT)), 0) FROM events "
            "WHERE unix_seconds <= ?2 AND name IN ('round_closed', 'round_spent', 'rounds_lost') "
            "AND json_extract(fields, '$.run') = ?1), "
            "(SELECT count(*) FROM rounds WHERE run = ?1 AND state = 'lost' AND finished > ?2)",
            run.id,
            loss.unix_seconds,
        )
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
            db.execute("UPDATE runs SET state = ?, reason = ? WHERE id = ?", (RunState.STOPPED, reason, run.id))
            forget_secrets(db, run.id)
            append_event(db, now, "run_stopped", {"run": run.id, "reason": reason})
        else:
            calibrated_rounds = run.announced_rounds if has_site_target(plan) else 0
            db.execute("UPDATE runs SET calibrated_rounds = ? WHERE id = ?", (calibrated_rounds, run.id))
            if plan.rounds != run.plan.rounds:
                db.execute("UPDATE runs SET plan_json = ? WHERE id = ?", (plan.model_dump_json(), run.id))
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
    available = json.dumps(sorted(last.available if last else ()))
    sql = "SELECT next_clip_norm FROM rounds WHERE run = ? AND number = ?"
    (clip_norm,) = db.execute(sql, (run.id, lost.start - 1)).fetchone() or (None,)
    db.executemany(
        "INSERT INTO rounds (run, number, state, reason, attempt, target, quorum, available, protection, base_sha256, "
        "base_optimizer_sha256, base_aggregator_sha256, started, finished, account, next_clip_norm, training_metrics, "
        "evaluation_metrics) VALUES (?, ?, 'lost', ?, 1, 0, 0, ?, ?, ?, ?, ?, ?, ?, ?, ?, '{}', '{}') "
        "ON CONFLICT (run, number) DO UPDATE SET state = 'lost', reason = excluded.reason, "
        "finished = excluded.finished, account = excluded.account, next_clip_norm = excluded.next_clip_norm",
        [
            (run.id, number, LOST, available, run.plan.protection, *base, now, now, account, clip_norm)
            for number, account in zip(lost, accounts, strict=True)
        ],
    )
    db.execute("DELETE FROM noise_secrets WHERE run = ? AND round >= ?", (run.id, lost.start))


def _record_exposure(db: Connection, work: Work, last: Round | None, *, allows_repeats: bool) -> None:
    """Record the first lost round as unmasked, so that ``repeated_starts`` guards later sums from its model.

    If its cohort is unknown, any available site may have been in it. A site is strict unless it has said otherwise.
    """
    sql = "SELECT 1 FROM participations WHERE run = ? AND round = ? AND phase = 'train'"
    if last is not None and db.execute(sql, (work.run, work.round)).fetchone() is None:
        ask(db, work, last.available)
    db.execute(
        "UPDATE participations AS lost SET summed = 1, allows_repeats = CASE WHEN ? = 1 THEN 1 ELSE coalesce(("
        "SELECT allows_repeats FROM participations WHERE run = lost.run AND site = lost.site AND phase = 'train' "
        "AND sha256 IS NOT NULL ORDER BY round DESC LIMIT 1), 0) END WHERE run = ? AND round = ? AND phase = 'train'",
        (allows_repeats, work.run, work.round),
    )


def _cancel_work(db: Connection, run: Run, first: int) -> None:
    """Close the assignments, buffered updates and evaluations that the backup had open. The sites have moved on."""
    db.execute(  # these sites hold a gossip model, and later rounds must not treat them as new
        "UPDATE participations AS mix SET verdict = 'accepted', sha256 = (SELECT sha256 FROM participations WHERE "
        "run = mix.run AND round = mix.round AND site = mix.site AND phase = 'train') "
        "WHERE run = ? AND phase = 'mix' AND verdict = 'asked'",
        (run.id,),
    )
    buffered = "" if run.plan.buffer is None else make_training_work(run, first).phase
    db.execute(
        "UPDATE participations SET verdict = 'absent', code = ?1, reason = ?2, combined_in = NULL WHERE run = ?3 AND "
        "(verdict = 'asked' OR verdict = 'accepted' AND "
        "(phase = 'train' AND round >= ?4 OR phase = ?5 AND coalesce(combined_in, ?4) >= ?4))",
        (StaleRound.__name__, LOST, run.id, first, buffered),
    )
    db.execute("UPDATE rounds SET state = 'evaluated' WHERE run = ? AND state = 'committed'", (run.id,))
