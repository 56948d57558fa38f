"""What would leave the site, written down instead of sent."""

from __future__ import annotations

import hashlib
import json
import math
import tempfile
from collections.abc import Mapping
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import numpy as np

from ... import __version__
from ...core.clock import SystemClock
from ...core.configuration import load
from ...core.files import atomic_write, private_folder, write
from ...errors import ConfigError, PolicyRefused, SiteVeto, TaskFailed
from ...layout import Layout, Role
from ...modelfile import Model, ModelFile, write_model
from ...plan import Gossip, LocalTraining, Plan, Protection
from ...privacy.accounting.accountant import compute_privacy_loss
from ...privacy.secagg.parameters.descriptor import FIXED_POINT_VERSION, Mode
from ...privacy.secagg.parameters.staleness import to_round_plan
from ...privacy.secagg.planning.session import count_averaged_buffers, is_example_weighted
from ...privacy.secagg.planning.small_cohorts import fit_cohort_to_masks
from ...privacy.secagg.planning.validation import validate_secagg_model, validate_secagg_plan
from ...protos.bounds import MAX_REASON_LENGTH
from ...protos.messages import Evaluation, Heartbeat, Hello, Phase, Ready, Refusal, TaskOffer, UploadHeader, Work
from ..config import SiteConfig
from ..home import SiteHome
from ..ledger.balance import compute_guarantee, group_private_runs
from ..ledger.entries import Use
from ..loading import InstalledTask, load_tasks
from ..policy import Policy, check_round
from ..rounds.budget import PrivacyBudgets, compute_session_epsilon, open_ledger
from ..rounds.encoding import update_blocks
from ..rounds.evaluation import evaluate_task
from ..rounds.validation import validate_result
from ..secagg.client import compute_weight
from ..task import LocalResult, TrainingJob, job_seed, train_model
from .preview_gossip import describe_peer_message, preview_exchange
from .secagg_dry_run import DryRun, describe_payload, dry_run_plan

RUN = "preview"  # stands for the run's id, which only a server can give
REASON = f"what forbids or broke the work; of the task's own error its type alone; {MAX_REASON_LENGTH} characters"

IN_THE_CLEAR = "what training has changed of each value, and the buffers and counters as they are: the server sees it"


def preview(home: Path, task: str, folder: Path, *, model: Path | None, plan: Path | None) -> dict[str, Any]:
    """Train one round of a task, evaluate, and write ``update.bin`` and ``update.json`` to ``folder``.

    The bytes are made by the very function that makes a real update, and under protection by a real secure sum
    with sites that are not there. Under gossip there is ``parcel.safetensors`` in its place, which a neighbour gets.

    Returns what ``update.json`` holds: every message of a round with every field, what the bytes hold, the tensors in
    them, the ε of one round's sum to this site if it has noise, and what a round of the plan costs the site's examples
    (``charge``). Run and the reason of a refusal are placeholders. ``evaluation`` is None if the plan has none or the
    policy forbids it, ``secure`` empty without protection, ``peers`` None but under gossip. What leaves beyond that is
    the certificate (the site's name and public key) and which models are asked for.

    Raises:
        ConfigError: no such task at this site, the model or plan cannot be read, or no server takes the plan.
        PolicyRefused: the site's policy forbids a round of the plan, in the words in which it would be refused.
        InvalidUpdate, TaskFailed: what the task returned could not be sent.
    """
    place = SiteHome(home)
    config = load(SiteConfig, place.config)
    tasks = load_tasks(config.tasks, home, config.cluster)
    if task not in tasks:
        raise ConfigError(f"there is no task {task!r} at this site", hint=f"there are: {', '.join(tasks) or 'none'}")
    installed = tasks[task].task
    received = ModelFile.open(model).read() if model else installed.initial(0)
    received.layout.require(installed.layout(), f"task {task!r}")
    wanted = fit_cohort_to_masks(load(Plan, plan)) if plan else None
    training = wanted.training if wanted else LocalTraining(steps=1)
    job = TrainingJob(
        run=RUN,
        round=1,
        site="preview",
        training=training,
        privacy=wanted.example_privacy if wanted else None,
        rounds=wanted.rounds if wanted else 1,
        seed=job_seed(0, 1, "preview"),
    )
    policy = load(Policy, place.policy)
    accounts = PrivacyBudgets(place, config.federation, open_ledger(place, config.ledger))
    protection: Protection = wanted.protection if wanted else "none"
    use = None
    if wanted:
        _require_possible(wanted, policy, received.layout)
        use = accounts.plan_use(tasks[task], job, Phase.TRAIN, protection)
    result = validate_result(train_model(installed, received, job))
    rehearsal = _rehearsed(wanted, policy, received, result, home) if wanted else None
    if rehearsal and use and not use.events:
        use = accounts.plan_secagg_use(task, rehearsal.session)
    private_folder(folder)
    gossip = wanted.gossip if wanted else None
    card, peers = b"", None
    if gossip:
        card, peers = preview_exchange(place, config, gossip, result, RUN, folder / "parcel.safetensors")
    evaluates = policy.evaluate and (wanted is None or wanted.evaluation.every > 0)
    model_sha256 = ModelFile.open(model).digest() if model else _digest(received, folder)
    measures = Phase.MIX if gossip else Phase.EVALUATE
    work, hello = Work(RUN, 1, Phase.TRAIN), _hello(tasks, card)
    upload = None if gossip else _upload(folder / "update.bin", received, result, model_sha256, rehearsal)
    if upload and rehearsal:
        limits = policy.for_updates(rehearsal.session.mode, dp_sgd_task=task if job.privacy else None)
        upload = replace(upload, allows_repeats=limits.repeats == "always")
    sent = {
        "protection": protection,
        "hello": asdict(hello) | {"peer_card": hello.peer_card.hex()},
        "heartbeat": asdict(Heartbeat(work, result.num_steps)),
        "upload": asdict(upload) | {"masked": upload.masked.hex()} if upload else None,
        "peers": peers,
        "holds": _holds(gossip, rehearsal),
        "epsilon": compute_session_epsilon(rehearsal.session) if rehearsal else None,
        "charge": _charge(accounts, use) if use else None,
        "privacy_report": _build_privacy_report(use, policy, wanted) if use and wanted else None,
        "ready": asdict(Ready(Work(RUN, 1, Phase.PREPARE), model_sha256)) if wanted and _prepares(wanted) else None,
        "secure": list(rehearsal.messages) if rehearsal else [],
        "tensors": [
            {"name": t.name, "shape": list(t.shape), "role": t.role.value}
            for t in received.layout.tensors
            if t.role is not Role.FROZEN
        ],
        "evaluation": _evaluation(accounts, tasks[task], job, received, model_sha256, measures, wanted)
        if evaluates
        else None,
        "refusal": asdict(Refusal(work, TaskFailed.__name__, REASON)),
    }
    write(folder / "update.json", json.dumps(sent, indent=2) + "\n")
    return sent


def _hello(tasks: Mapping[str, InstalledTask], card: bytes) -> Hello:
    offers = tuple(TaskOffer(name, found.code_sha256) for name, found in tasks.items())
    return Hello(__version__, offers, SystemClock().now(), card, secagg_version=FIXED_POINT_VERSION)


def _prepares(plan: Plan) -> bool:
    """Whether the site keeps its update until a secure sum asks for it."""
    return plan.buffer is not None and plan.protection != "none"


def _require_possible(plan: Plan, policy: Policy, layout: Layout) -> None:
    """What the server or this site would say before anything is trained."""
    sites_needed = to_round_plan(plan).cohort.sites_needed
    if refusal := check_round(policy, sites_needed, plan.protection, prepares=_prepares(plan)):
        raise SiteVeto(refusal.reason)
    if plan.gossip is not None and not policy.peers:
        raise SiteVeto("the site's policy lets it exchange models with nobody: name other sites under [peers]")
    if plan.protection != "none":
        validate_secagg_plan(plan)
        validate_secagg_model(plan, layout)


def _rehearsed(plan: Plan, policy: Policy, received: Model, result: LocalResult, scratch: Path) -> DryRun | None:
    if plan.protection == "none":
        return None
    num_buffers = count_averaged_buffers(plan, received.layout)
    num_values = received.layout.num_trainable + num_buffers
    floats = np.frombuffer(b"".join(update_blocks(received, result.model)), "<f4", num_values)
    weight = compute_weight(result.num_examples, plan.secure.examples_per_weight) if is_example_weighted(plan) else None
    limits = policy.for_updates(Mode[plan.protection.upper()], noised=plan.secure.noise != "none")
    return dry_run_plan(floats, weight, to_round_plan(plan), limits, scratch, num_buffers)


def _holds(gossip: Gossip | None, rehearsal: DryRun | None) -> str:
    if gossip is not None:
        return describe_peer_message(gossip)
    return describe_payload(rehearsal.session) if rehearsal else IN_THE_CLEAR


def _upload(
    path: Path, received: Model, result: LocalResult, model_sha256: str, rehearsal: DryRun | None
) -> UploadHeader:
    blocks = update_blocks(received, result.model) if rehearsal is None else [rehearsal.words.data.cast("B")]
    digest, num_bytes = hashlib.sha256(), 0
    with atomic_write(path, mode=0o600) as file:
        for block in blocks:
            digest.update(block)
            num_bytes += len(block)
            file.write(block)
    header = UploadHeader(
        run=RUN,
        round=1,
        model_sha256=model_sha256,
        layout_sha256=received.layout.digest,
        num_bytes=num_bytes,
        sha256=digest.hexdigest(),
        num_examples=result.num_examples,
        num_steps=result.num_steps,
        metrics=result.metrics,
    )
    if rehearsal is None:
        return header
    return replace(header, num_examples=0, num_steps=0, metrics={}, masked=rehearsal.masked)


def _build_privacy_report(use: Use, policy: Policy, plan: Plan) -> dict[str, Any] | None:
    """Return the report's figures after the first training, or None if the run has no noise to report."""
    if plan.evaluation.privacy is None and not group_private_runs([use]):
        return None
    return {"run": RUN, "round": 1} | compute_guarantee([use], policy.limits_of(use.dataset)).to_json()


def _charge(accounts: PrivacyBudgets, use: Use) -> dict[str, Any]:
    """What one round costs by itself, and together with all that was charged before."""
    after = accounts.require(use)
    alone = compute_privacy_loss(use.events, after.delta)
    return {
        "dataset": use.dataset,
        "epsilon": alone.epsilon if math.isfinite(alone.epsilon) else None,
        "epsilon_after": after.epsilon if math.isfinite(after.epsilon) else None,
        "delta": after.delta,
        "says": str(alone),
    }


def _evaluation(
    accounts: PrivacyBudgets,
    task: InstalledTask,
    job: TrainingJob,
    model: Model,
    model_sha256: str,
    phase: Phase,
    plan: Plan | None,
) -> dict[str, Any] | None:
    settings = plan.evaluation if plan else None
    try:
        use = accounts.plan_use(task, job, Phase.EVALUATE, "none", settings)
        measured = evaluate_task(task.task, model, settings, job.rounds)
        accounts.require_examples(use, measured.num_examples)
    except PolicyRefused:
        return None
    if settings is not None and settings.pooled_metrics:
        return asdict(Evaluation(Work(RUN, 1, phase), model_sha256, 0, {})) | {"masked": settings.pooled_metrics}
    return asdict(Evaluation(Work(RUN, 1, phase), model_sha256, measured.num_examples, measured.metrics))


def _digest(model: Model, folder: Path) -> str:
    with tempfile.TemporaryDirectory(dir=folder) as scratch:
        return write_model(Path(scratch) / "model", model).digest()
