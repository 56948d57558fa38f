"""Protobuf conversion and validation of assignments, the server's requests that a site train or evaluate.

The fields are documented in ``messages``. ``protection`` is the secure aggregation mode, and a protected evaluation is
one whose metrics are noised or securely aggregated. ``MIX`` (averaging with neighbours) and ``UNITE`` (global merge)
are phases of gossip training.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict
from typing import cast, get_args

from ..core import parameters
from ..core.configuration import S, validate_json
from ..core.protections import MODES
from ..errors import ConfigError, ProtocolError
from ..plan import (
    AggregatorPlan,
    AlgorithmPlan,
    Compression,
    Evaluation,
    ExamplePrivacy,
    Gossip,
    LocalTraining,
    Protection,
    RecipeKey,
    SplitLearning,
)
from .bounds import (
    MAX_COMMITTEE_BYTES,
    MAX_GOSSIP_BYTES,
    MAX_PATCHES,
    MAX_PEER_RECORD_BYTES,
    MAX_QUERY_BYTES,
    MAX_ROUND,
    MAX_STALENESS,
    printable,
    require_digest,
    require_identifier,
    require_round,
    require_size,
)
from .fields import to_pb
from .messages import Assignment, CommitteeOffer, CountedUpdate, ModelPatch, Peers, Phase, Work
from .v1 import common_pb2, session_pb2

PHASES = {
    Phase.TRAIN: common_pb2.PHASE_TRAIN,
    Phase.EVALUATE: common_pb2.PHASE_EVALUATE,
    Phase.QUERY: common_pb2.PHASE_QUERY,
    Phase.MIX: common_pb2.PHASE_MIX,
    Phase.UNITE: common_pb2.PHASE_UNITE,
    Phase.PREPARE: common_pb2.PHASE_PREPARE,
}
_PHASES_FROM_PB = {number: phase for phase, number in PHASES.items()}


def work_to_pb(work: Work) -> common_pb2.Work:
    """Encode a work identifier."""
    return common_pb2.Work(run=work.run, round=work.round, phase=PHASES[work.phase])


def work_from_pb(message: common_pb2.Work) -> Work:
    """Decode and validate a work identifier."""
    phase = _PHASES_FROM_PB.get(message.phase)
    if phase is None:
        raise ProtocolError(f"the assignment's phase {message.phase} is unknown, expected {', '.join(Phase)}")
    return Work(require_identifier(message.run, "run"), require_round(message.round), phase)


def counted_to_pb(counted: CountedUpdate | None) -> session_pb2.CountedUpdate | None:
    """Encode a site's last counted update."""
    return session_pb2.CountedUpdate(round=counted.round, model_sha256=counted.model_sha256) if counted else None


def counted_from_pb(message: session_pb2.Assignment | session_pb2.Release) -> CountedUpdate | None:
    """Decode and validate the counted update that a message names, if any."""
    if not message.HasField("counted"):
        return None
    if message.counted.round == 0:
        return CountedUpdate()
    return CountedUpdate(require_round(message.counted.round), require_digest(message.counted.model_sha256, "counted"))


def assignment_to_pb(assignment: Assignment) -> session_pb2.Assignment:
    """Encode an assignment."""
    evaluation, chosen = assignment.evaluation, assignment.chosen_compression
    return to_pb(
        session_pb2.Assignment,
        assignment,
        work=work_to_pb(assignment.work),
        evaluation_json=evaluation.model_dump_json(exclude_defaults=True) if evaluation else "",
        training=_training_to_pb(assignment.training),
        privacy=_privacy_to_pb(assignment.privacy) if assignment.privacy else None,
        peers=_peers_to_pb(assignment.peers) if assignment.peers else None,
        evaluation_every=min(assignment.evaluation_every, MAX_ROUND),
        favoured_round=min(assignment.favoured_round, MAX_ROUND),
        committee=_offer_to_pb(assignment.committee) if assignment.committee else None,
        counted=counted_to_pb(assignment.counted),
        compression_json=assignment.compression.model_dump_json() if assignment.compression else "",
        chosen_compression_json=chosen.model_dump_json() if chosen else "",
        patches=[session_pb2.ModelPatch(**asdict(patch)) for patch in assignment.patches],
        split_json=assignment.split.model_dump_json() if assignment.split else "",
        algorithm_json=assignment.algorithm.model_dump_json() if assignment.algorithm else "",
    )


def assignment_from_pb(message: session_pb2.Assignment) -> Assignment:
    """Decode an assignment. Raise ``ProtocolError`` if a field is missing or out of bounds."""
    work = work_from_pb(message.work)
    if work.phase is Phase.QUERY:
        raise ProtocolError("the server sent an analytics query as an Assignment message, expected a Question message")
    if work.phase in (Phase.MIX, Phase.UNITE) and not message.HasField("peers"):
        raise ProtocolError(f"the server's gossip assignment of phase {work.phase} lists no peers")
    protects = message.evaluation_json or message.protection not in ("", "none")
    if message.split_json and (protects or message.HasField("privacy") or message.HasField("peers")):
        raise ProtocolError("the server's assignment combines split learning with privacy settings that it would void")
    return Assignment(
        work=work,
        run_name=printable(message.run_name),
        task=require_identifier(message.task, "task"),
        evaluation=_parse_table(Evaluation, message.evaluation_json, "evaluation"),
        model_sha256=require_digest(message.model_sha256, "model_sha256"),
        model_bytes=message.model_bytes,
        layout_sha256=require_digest(message.layout_sha256, "layout_sha256"),
        training=_training_from_pb(message.training),
        cohort_size=message.cohort_size,
        rounds=message.rounds,
        deadline_seconds=message.deadline_seconds,
        seed=message.seed,
        local_buffers=message.local_buffers,
        protection=_parse_protection(message.protection),
        examples_per_weight=message.examples_per_weight,
        privacy=_privacy_from_pb(message.privacy) if message.HasField("privacy") else None,
        peers=_peers_from_pb(message.peers) if message.HasField("peers") else None,
        staleness=_parse_staleness(message.staleness),
        metric=message.metric or "loss",
        evaluation_every=message.evaluation_every,
        evaluation_first=message.evaluation_first,
        favoured_round=message.favoured_round,
        code_sha256=message.code_sha256 and require_digest(message.code_sha256, "code_sha256"),
        committee=_offer_from_pb(message.committee) if message.HasField("committee") else None,
        counted=counted_from_pb(message),
        broadcast_sha256=message.broadcast_sha256 and require_digest(message.broadcast_sha256, "broadcast_sha256"),
        broadcast_bytes=message.broadcast_bytes,
        compression=_parse_table(Compression, message.compression_json, "compression"),
        chosen_compression=_parse_table(Compression, message.chosen_compression_json, "compression"),
        patches=tuple(map(_patch_from_pb, message.patches[-MAX_PATCHES:])),
        model_content=message.model_content,
        split=_parse_table(SplitLearning, message.split_json, "split"),
        algorithm=_parse_table(AlgorithmPlan, message.algorithm_json, "algorithm"),
    )


def _patch_from_pb(message: session_pb2.ModelPatch) -> ModelPatch:
    base_sha256 = require_digest(message.base_sha256, "a patch's base_sha256")
    return ModelPatch(base_sha256, require_digest(message.sha256, "a patch's sha256"), message.num_bytes)


def _offer_to_pb(offer: CommitteeOffer) -> session_pb2.CommitteeOffer:
    return to_pb(session_pb2.CommitteeOffer, offer, round_descriptor=offer.descriptor)


def _offer_from_pb(message: session_pb2.CommitteeOffer) -> CommitteeOffer:
    return CommitteeOffer(
        require_size(message.round_descriptor, MAX_COMMITTEE_BYTES, "a committee round's descriptor"),
        require_size(message.roster, MAX_COMMITTEE_BYTES, "the roster"),
        require_size(message.committee_roster, MAX_COMMITTEE_BYTES, "the list of committee candidates"),
        message.version,
    )


def _parse_table(model: type[S], text: str, name: str) -> S | None:
    if not text:
        return None
    what = f"the [{name}] table sent by the server"
    require_size(text.encode(), MAX_QUERY_BYTES, what)
    try:
        return validate_json(model, text, what)
    except ConfigError as error:
        raise ProtocolError(str(error)) from None


def _peers_to_pb(peers: Peers) -> session_pb2.Peers:
    return to_pb(
        session_pb2.Peers,
        peers,
        settings_json=peers.settings.model_dump_json(),
        ready=sorted(peers.ready),
        delivered=[session_pb2.Link(sender=one, receiver=other) for one, other in sorted(peers.delivered)],
        aggregator_json=peers.aggregator.model_dump_json() if peers.aggregator else "",
        left=sorted(peers.left),
    )


def _peers_from_pb(message: session_pb2.Peers) -> Peers:
    length = len(message.settings_json) + len(message.aggregator_json)
    if length > MAX_GOSSIP_BYTES:
        raise ProtocolError(f"the gossip settings have {length} characters, expected at most {MAX_GOSSIP_BYTES}")
    try:
        settings = validate_json(Gossip, message.settings_json, "the [gossip] table sent by the server")
        rule = message.aggregator_json
        aggregator = validate_json(AggregatorPlan, rule, "the [aggregator] table sent by the server") if rule else None
    except ConfigError as error:
        raise ProtocolError(str(error)) from None
    return Peers(
        settings,
        message.attempt,
        tuple(require_size(record, MAX_PEER_RECORD_BYTES, "a gossip peer record") for record in message.cards),
        frozenset(require_identifier(site, "a member") for site in message.ready),
        message.evaluates,
        frozenset(
            (require_identifier(one.sender, "a sender"), require_identifier(one.receiver, "a receiver"))
            for one in message.delivered
        ),
        aggregator,
        frozenset(require_identifier(site, "a member") for site in message.left),
        message.typical_examples,
    )


def _parse_staleness(weights: Sequence[int]) -> tuple[int, ...]:
    if len(weights) > MAX_STALENESS:
        raise ProtocolError(f"the assignment has {len(weights)} staleness weights, expected at most {MAX_STALENESS}")
    return tuple(weights)


def _parse_protection(name: str) -> Protection:
    if name and name not in MODES:
        raise ProtocolError(
            f"the protection {name[:80]!r} is unknown to this version of foedus, expected {', '.join(MODES)}"
        )
    return cast(Protection, name or "none")


def _training_to_pb(training: LocalTraining) -> session_pb2.LocalTraining:
    return session_pb2.LocalTraining(
        epochs=training.epochs or 0,
        steps=training.steps or 0,
        batch_size=training.batch_size,
        optimizer=training.optimizer,
        learning_rate=training.learning_rate,
        momentum=training.momentum,
        weight_decay=training.weight_decay,
        proximal_mu=training.proximal_mu,
        max_seconds=training.max_seconds or 0.0,
        max_gradient_norm=training.max_gradient_norm or 0.0,
        schedule="" if training.schedule == "constant" else training.schedule,
        warmup_steps=training.warmup_steps,
        keep_optimizer_state=training.keep_optimizer_state,
        schedule_span="" if training.schedule_span == "round" else training.schedule_span,
        parameters_json=parameters.to_json(training.parameters) if training.parameters else "",
        stated_defaults=training.stated_defaults,
        measured_columns=training.measured_columns,
    )


def _training_from_pb(message: session_pb2.LocalTraining) -> LocalTraining:
    text = require_size(message.parameters_json.encode(), parameters.MAX_JSON_BYTES, "the plan's training.parameters")
    try:
        return LocalTraining(
            epochs=message.epochs or None,
            steps=message.steps or None,
            batch_size=message.batch_size,
            optimizer=message.optimizer,  # type: ignore[arg-type]  # pydantic checks it
            learning_rate=message.learning_rate,
            momentum=message.momentum,
            weight_decay=message.weight_decay,
            proximal_mu=message.proximal_mu,
            max_seconds=message.max_seconds or None,
            max_gradient_norm=message.max_gradient_norm or None,
            schedule=message.schedule or "constant",  # type: ignore[arg-type]  # pydantic checks it
            warmup_steps=message.warmup_steps,
            keep_optimizer_state=message.keep_optimizer_state,
            schedule_span=message.schedule_span or "round",  # type: ignore[arg-type]  # pydantic checks it
            parameters=json.loads(text or b"{}"),
            stated_defaults=tuple(key for key in get_args(RecipeKey) if key in message.stated_defaults),
            measured_columns=message.measured_columns,
        )
    except (ValueError, RecursionError) as error:
        raise ProtocolError(f"the server sent invalid training settings: {error}") from None


def _privacy_to_pb(privacy: ExamplePrivacy) -> session_pb2.ExamplePrivacy:
    return session_pb2.ExamplePrivacy(
        clip_norm=privacy.clip_norm,
        noise_multiplier=privacy.noise_multiplier or 0.0,
        target_epsilon=privacy.target_epsilon or 0.0,
        delta=privacy.delta,
        clipping=privacy.clipping,
        shares_noise=privacy.noise == "shared",
        tune=privacy.tune == "auto",
        tuned=privacy.tuned,
    )


def _privacy_from_pb(message: session_pb2.ExamplePrivacy) -> ExamplePrivacy:
    try:
        return ExamplePrivacy(
            clip_norm=message.clip_norm,
            noise_multiplier=message.noise_multiplier or None,
            target_epsilon=message.target_epsilon or None,
            delta=message.delta,
            clipping=message.clipping,  # type: ignore[arg-type]  # pydantic checks it
            noise="shared" if message.shares_noise else "local",
            tune="auto" if message.tune else "none",
            tuned=tuple(message.tuned) if message.tune else None,  # type: ignore[arg-type]  # pydantic checks it
        )
    except ValueError as error:
        raise ProtocolError(f"the server sent invalid privacy settings: {error}") from None
