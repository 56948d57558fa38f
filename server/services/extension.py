"""Extension of a finished run by more rounds, with its optimizer state, rule state and privacy account.

An extension never changes the noise of a round. More rounds therefore cost more ε, and an extension that would exceed a
target ε needs the operator's explicit consent.
"""

from __future__ import annotations

import asyncio
import math
from dataclasses import dataclass, replace

from ...core.configuration import validate_json
from ...core.parameters import list_statistics
from ...errors import ConfigError, Corrupt, RunStateError
from ...metrics.reported import CONSENSUS_DISTANCE
from ...plan import Plan
from ...privacy.accounting.accountant import epsilon
from ...privacy.accounting.run_account import read_account
from ...privacy.events import self_compose
from ...privacy.mechanisms.central_dp import build_round_events
from ...protos.messages import Phase, Work
from ..coordinators.asynchronous import cancel_training
from ..federation import Federation
from ..protection.repeated_starts import warn_of_repeated_start
from ..retired_runs import require_not_retired
from ..rounds.buffer import list_buffered, list_training
from ..rounds.stopping import list_attained
from ..rounds.trial_runs import require_real
from ..run_files import fetch_models
from ..storage.blobs import BlobPins
from ..storage.noise import load_accounts
from ..storage.records import Notice, Round, RoundState, Run, RunState, Verdict
from .signatures import read_signature, record_signature

CONSENT_HINT = "pass --exceed-epsilon to keep the noise level and accept a larger ε"
_ENDED = "the run finished before this work was used"


@dataclass(frozen=True, slots=True)
class Extension:
    """An operator's request to extend a run.

    Attributes:
        rounds: Number of rounds to add after the last completed one.
        target: New ``evaluation.target``, if any.
        exceed_epsilon: Whether the run's cumulative ε may exceed the plan's ``target_epsilon``.
    """

    rounds: int
    target: float | None = None
    exceed_epsilon: bool = False


@dataclass(frozen=True, slots=True)
class RunHistory:
    """The results of a finished run that its extension depends on.

    Attributes:
        last: The last round.
        accounts: The site-level privacy account of each noised release, as JSON.
        num_evaluations: Number of rounds in which sites may have evaluated, including those lost in a restore.
    """

    last: Round
    accounts: tuple[str, ...]
    num_evaluations: int


async def extend_run(fed: Federation, run: Run, extension: Extension, signature: bytes = b"") -> Run:
    """Store a finished run as running with more rounds, and return it. The caller starts it.

    Raises:
        RunStateError: The run is not finished, or is retired.
        ConfigError: The request is invalid, or would exceed a target ε without consent.
        Corrupt: The run's model, optimizer state or rule state is missing or damaged.
    """
    require_not_retired(run, "extended")
    require_real(run)
    if not run.plan.trains:
        hint = f"to train its model, submit a plan with the file from 'foedus run fetch {run.id}'"
        raise RunStateError(f"run {run.id} only evaluates a model, and cannot be extended", hint=hint)
    _require_finished(run)
    last = fed.rounds.last(run.id)
    assert last is not None  # noqa: S101  (a finished run has a round)
    evaluated = {number for number, _ in fed.participations.list_since(Work(run.id, 1, Phase.EVALUATE))}
    evaluated |= {round.number for round in fed.rounds.all(run.id) if round.state is RoundState.LOST}
    if run.plan.gossip is not None:  # its sites evaluate as they mix, and at each end from which it was extended
        evaluated |= {number for number in range(1, last.number + 1) if run.plan.evaluation.due(number, last.number)}
        evaluated |= {
            one.number for one in fed.rounds.all(run.id) if one.evaluation_metrics.keys() - {CONSENSUS_DISTANCE}
        }
    history = RunHistory(last, tuple(load_accounts(fed.runs.store, run.id)), len(evaluated))
    extended, notice = await asyncio.to_thread(plan_extension, run, history, extension)
    with fed.blobs.pin() as pins:
        await _require_state(pins, last)
        await fetch_models(fed, pins, run)
    # No await from here on, so that no other request can start the run while its old work is discarded.
    if (fed.runs.find_listed(run.id), fed.rounds.last(run.id)) != (run, last):
        raise RunStateError(
            f"run {run.id} was extended by another request, or a site has reported rounds that were lost in a restore",
            hint=f"check it with 'foedus run show {run.id}'",
        )
    signed = read_signature(fed, signature, "extend", run)
    _discard_unused_work(fed, run, last)
    extended = fed.runs.extend(run, extended, notice)
    record_signature(fed, extended, signed)
    fed.feed.publish("run_extended", run=run.id, detail=notice.text)
    if run.plan.gossip is None:  # another run may have started from this run's last model
        warn_of_repeated_start(fed, replace(extended, initial_sha256=last.latest[0]))
    return extended


def plan_extension(run: Run, history: RunHistory, extension: Extension) -> tuple[Run, Notice]:
    """Return the extended run and a notice of every change, or raise ConfigError. Accounting may take seconds."""
    done = history.last.number
    if extension.rounds < 1:
        raise ConfigError(f"cannot add {extension.rounds} rounds to a run, expected at least 1")
    plan = run.plan.model_copy(update={"rounds": done + extension.rounds})
    validate_json(Plan, plan.model_dump_json(), "the extended plan")
    plan, changes = _replace_target(plan, run, extension.target)
    plan, warnings = _extend_central_dp(plan, history, extension)
    calibrated_rounds, exceeded = _extend_site_targets(plan, run, history, extension)
    warnings += exceeded
    if not warnings and (plan.privacy or plan.evaluation.privacy or plan.secure.noise != "none"):
        changes.append("The noise level is unchanged, and the reported ε includes all rounds.")
    text = " ".join([f"The run was extended from {done} to {plan.rounds} rounds.", *changes, *warnings])
    notice = Notice(f"extended_after_{done}", text, "warning" if warnings else "info")
    return replace(run, plan=plan, extended_after=done, calibrated_rounds=calibrated_rounds), notice


def _require_finished(run: Run) -> None:
    if run.state is RunState.FINISHED:
        return
    hints = {
        RunState.FAILED: f"continue it with 'foedus run resume {run.id}'",
        RunState.STOPPED: f"stopping is permanent: submit a new run with the model from 'foedus run fetch {run.id}'",
    }
    raise RunStateError(
        f"run {run.id} is {run.state}, and only a finished run can be extended",
        hint=hints.get(run.state, f"extend it once 'foedus run watch {run.id}' has ended"),
    )


def _replace_target(plan: Plan, run: Run, target: float | None) -> tuple[Plan, list[str]]:
    """Set a new evaluation target, or remove one that is already reached and would end the run again."""
    before = plan.evaluation
    known = list_attained(run)
    if target is None and not any(map(before.reached, known)):
        return plan, []
    evaluation = before.model_copy(update={"target": target})
    if target is None:
        change = f"Its target for {before.metric}, {before.target:g}, was reached and no longer applies."
    elif not math.isfinite(target):
        raise ConfigError(f"the target is {target}, expected a finite number")
    elif not before.every:
        raise ConfigError("a target needs evaluation, but the run's evaluation.every is 0", hint="omit --target")
    elif reached := [value for value in known if evaluation.reached(value)]:
        raise ConfigError(
            f"the run has already reached the target {target:g}: its {before.metric} is {reached[0]:g}",
            hint="give a stricter target, or omit --target",
        )
    else:
        change = f"Its target for {before.metric} is now {target:g}."
    return plan.model_copy(update={"evaluation": evaluation}), [change]


def _extend_central_dp(plan: Plan, history: RunHistory, extension: Extension) -> tuple[Plan, list[str]]:
    """Raise the central DP budget to the ε of all rounds, if they exceed it and the operator consents."""
    privacy = plan.site_privacy
    if privacy is None:
        return plan, []
    (event,) = build_round_events(plan.model_copy(update={"rounds": extension.rounds}), 1)
    added = event if privacy.mechanism == "tree" else self_compose(event, extension.rounds)  # a new tree is one event
    spent = [event for account in history.accounts for event in read_account(account).events]
    total = epsilon([*spent, added], privacy.delta)
    if privacy.target_epsilon is None or total <= privacy.target_epsilon:
        return plan, []
    budget = math.ceil(total * 1000) / 1000
    if not extension.exceed_epsilon:
        raise ConfigError(
            f"with {extension.rounds} more rounds, the run's ε would be {budget:g}, above its privacy.target_epsilon "
            f"{privacy.target_epsilon:g}; ε = {epsilon(spent, privacy.delta):.4g} is already spent",
            hint=CONSENT_HINT,
        )
    warning = f"The noise is unchanged, so privacy.target_epsilon rose from {privacy.target_epsilon:g} to {budget:g}."
    return plan.model_copy(update={"privacy": privacy.model_copy(update={"target_epsilon": budget})}), [warning]


def _extend_site_targets(plan: Plan, run: Run, history: RunHistory, extension: Extension) -> tuple[int, list[str]]:
    """Return ``Run.calibrated_rounds``, and a warning if a target ε that the sites calibrate to will be exceeded.

    Each site derives its noise from the target, the number of rounds and its own dataset size. Announcing the original
    number of rounds keeps that noise. Only the sites' ledgers know the resulting ε.
    """
    training, evaluation, rounds = plan.example_privacy, plan.evaluation, run.announced_rounds
    training_target = training.target_epsilon if training else None
    evaluation_target = evaluation.privacy.target_epsilon if evaluation.privacy and evaluation.every else None
    shared = training is not None and bool(list_statistics(plan.training.parameters))  # calibrated at submission
    if training_target is None and evaluation_target is None and not shared:
        return 0, []
    exceeded = [f"the ε of its statistics and training covers {rounds} of the {plan.rounds} rounds"] if shared else []
    if training_target is not None and plan.rounds > rounds:
        exceeded.append(f"privacy.target_epsilon {training_target:g} covers {rounds} of the {plan.rounds} rounds")
        if plan.training.schedule != "constant" and plan.training.schedule_span == "run":
            exceeded.append("the added rounds learn little, because the learning rate has already decayed")
    if evaluation_target is not None:
        added = range(history.last.number + 1, plan.rounds + 1)
        total = history.num_evaluations + sum(evaluation.due(number, plan.rounds) for number in added)
        if total > (covered := evaluation.count(rounds)):
            exceeded.append(
                f"evaluation.privacy.target_epsilon {evaluation_target:g} covers {covered} of the {total} evaluations"
            )
    if not exceeded:
        return rounds, []
    if not extension.exceed_epsilon:
        raise ConfigError(f"the extended run would exceed its target ε: {', and '.join(exceeded)}", hint=CONSENT_HINT)
    return rounds, [
        f"The noise level is unchanged, so the run exceeds its target ε: {', and '.join(exceeded)}. "
        "The sites' ledgers count all rounds and enforce their own budgets."
    ]


async def _require_state(pins: BlobPins, last: Round) -> None:
    for name, sha256 in zip(("model", "optimizer state", "aggregation rule state"), last.latest, strict=True):
        try:
            if sha256 is not None:
                await pins.verify(sha256)
        except Corrupt as error:
            where = f"({error})" if pins.blobs.files.is_cache else f"{pins.blobs.folder}/{sha256}"
            raise Corrupt(
                f"run {last.run} cannot be extended: its {name} {where} is missing or damaged",
                hint="restore that file from a backup, or submit a new run with a model from 'foedus run fetch', "
                "which starts with fresh optimizer and rule state",
            ) from None


def _discard_unused_work(fed: Federation, run: Run, last: Round) -> None:
    """Close the work that the run left open, because its files were deleted when the run finished. Idempotent."""
    records = fed.participations
    cancel_training(fed, run, (*list_training(fed, run), *list_buffered(fed, run)), _ENDED)
    for round in fed.rounds.list_committed(run.id):
        absent = {part.site: _ENDED for part in records.in_phase(run.id, round.number, Phase.EVALUATE)}
        fed.rounds.finish_evaluation(run.id, round.number, metrics={}, absent=absent, best=None)
    for number, part in records.list_since(Work(run.id, last.number, Phase.TRAIN), verdict=Verdict.LATE):
        if part.sha256:  # kept for the next round
            records.settle(Work(run.id, number, Phase.TRAIN), part.site, Verdict.LATE, reason=_ENDED)
    for number, part in records.list_since(Work(run.id, 1, Phase.MIX), verdict=Verdict.ASKED):
        records.settle(Work(run.id, number, Phase.MIX), part.site, Verdict.ABSENT, reason=_ENDED)
