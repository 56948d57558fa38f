"""The descriptors of a committee round's two stages, and the choice of the uploads that a stage computes on."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace

from ....algorithms.compression.uploads import shrink_layout
from ....algorithms.extras import build_update_layout
from ....algorithms.tuning.run_structure import bind_structure
from ....planning.noise_step import averages_rounding, find_noise_step, fits_public_ranges
from ....privacy.committee.protocol.descriptor import MAX_UPLOADS, RoundDescriptor, Stage, group_tensors, tensor_sizes
from ....privacy.committee.protocol.header import ContributionHeader
from ....privacy.committee.protocol.job import MAX_RANGE_ATTEMPTS, NUM_WITNESSES
from ....privacy.committee.protocol.suspects import choose_uploads
from ....privacy.committee.roster import NUM_MEMBERS, Candidate
from ....privacy.committee.upload_limits import Inputs
from ....privacy.secagg.crypto.signing import site_id
from ....protos.config_digest import training_sha256
from ....protos.messages import Assignment, Phase
from ...federation import Federation
from ...notices import record_notice
from ...rounds.assignments import build_assignment, find_algorithm_state
from ...rounds.buffer import weigh_by_staleness
from ...rounds.site_scores import load_scores
from ...storage.committee import CommitteeStage
from ...storage.records import Notice, Round, Run
from .candidates import find_record, list_records
from .key_rotation import holds_key
from .substitution import list_connected

_LATE = "it had no part in the ranges, which other sites require for a weighted rule"


def open_stage(fed: Federation, run: Run, round: Round) -> CommitteeStage | None:
    """Return the stage of the round's current attempt, opening it if needed. Return None without four candidates.

    A retry keeps the revealed ranges if the members can confirm them, and the accepted contributions unless the
    descriptor changes. A retired stage is also reopened within an attempt.
    """
    stage = fed.committee.find(run.id, round.number)
    if stage is not None and stage.uploads is not None:
        return stage
    if stage is not None and stage.attempt == round.attempt and not stage.is_retired:
        return stage
    committee = fed.rosters.latest_committee()
    records = list_records(fed, run.id, committee, stage.descriptor.candidates if stage else ()) if committee else ()
    if committee is None or len(records) < NUM_MEMBERS:
        return None
    layout, keys = fed.layout(round.base_sha256), fed.registry.signing_keys()
    sent = shrink_layout(build_update_layout(run.plan.algorithm, layout, round.number), run.plan.upload_compression)
    trainable_sizes, buffer_sizes = tensor_sizes(sent, run.plan.aggregator)
    weights = weigh_by_staleness(fed, run, round)
    assignment, noise_step = build_assignment(fed, run, round, Phase.TRAIN), None
    is_allowed = stage is None or stage.descriptor.noise_step is not None  # a new step would void the stage's ranges
    if is_allowed and averages_rounding(run.plan.aggregator, round.quorum):
        noise_step = find_noise_step(assignment)
    descriptor = RoundDescriptor(
        federation=fed.config.federation,
        run=run.id,
        round=round.number,
        stage=Stage.RANGES,
        model_digest=bytes.fromhex(round.base_sha256),
        layout_digest=bytes.fromhex(layout.digest),
        training_digest=bytes.fromhex(training_sha256(assignment)),
        roster_digest=committee.digest,
        trainable_sizes=trainable_sizes,
        buffer_sizes=buffer_sizes,
        aggregator=run.plan.aggregator,
        min_updates=round.quorum,
        candidates=records,
        noise_step=noise_step,
        staleness=tuple(sorted((site_id(keys[site]), weight) for site, weight in weights.items() if site in keys)),
        groups=group_tensors(bind_structure(layout, run.plan.algorithm), run.plan.aggregator),
        scores=_encode_scores(load_scores(fed, run, round.number), keys),
    )
    if stage and not stage.descriptor.has_public_ranges:
        descriptor = replace(descriptor, stage=stage.descriptor.stage, exponents=stage.descriptor.exponents)
    elif len(buffer_sizes) == len(sent.extras):  # the noise says nothing about a model's own buffers
        descriptor = _skip_ranges(fed, run, round, assignment, descriptor)
    text = f"Roster {committee.roster_version} names these committee candidates: {', '.join(committee.names)}."
    record_notice(fed, run.id, Notice(f"committee_roster_{committee.roster_version}", text, "info"))
    range_attempt = stage.range_attempt if stage else 0
    if stage and _can_restart(stage) and not _can_confirm(stage, descriptor):
        descriptor, range_attempt = replace(descriptor, stage=Stage.RANGES, exponents=None), range_attempt + 1
    return fed.committee.open(descriptor, committee.roster_version, round.attempt, range_attempt)


def leave_public_ranges(fed: Federation, stage: CommitteeStage) -> CommitteeStage:
    """Open the first stage, because an update may have exceeded the public ranges."""
    descriptor = replace(stage.descriptor, stage=Stage.RANGES, exponents=None, has_public_ranges=False)
    return fed.committee.open(descriptor, stage.roster_version, stage.attempt, stage.range_attempt)


def _skip_ranges(
    fed: Federation, run: Run, round: Round, assignment: Assignment, descriptor: RoundDescriptor
) -> RoundDescriptor:
    """Give the descriptor public ranges if the updates will fit them."""
    if not descriptor.allows_public_ranges:
        return descriptor
    state = find_algorithm_state(fed, run, round)
    if state is None or not fits_public_ranges(assignment, state.read()):
        return descriptor
    return descriptor.with_public_ranges()


def _encode_scores(scores: Mapping[str, float], keys: Mapping[str, bytes]) -> tuple[tuple[bytes, float], ...]:
    """Return ``RoundDescriptor.scores``, which has room for the highest scores only."""
    ranked = sorted(((score, site_id(keys[site])) for site, score in scores.items() if score and site in keys))
    return tuple(sorted((site, score) for score, site in ranked[-MAX_UPLOADS:]))


def restart_ranges(fed: Federation, stage: CommitteeStage) -> CommitteeStage | None:
    """Repeat the first stage, before the second one's uploads are fixed. Return None if the members would refuse."""
    if not _can_restart(stage):
        return None
    descriptor = replace(stage.descriptor, stage=Stage.RANGES, exponents=None)
    return fed.committee.open(descriptor, stage.roster_version, stage.attempt, stage.range_attempt + 1)


def _can_restart(stage: CommitteeStage) -> bool:
    if stage.descriptor.has_public_ranges:
        return False
    return stage.descriptor.stage is Stage.UPDATE and stage.range_attempt + 1 < MAX_RANGE_ATTEMPTS


def _can_confirm(stage: CommitteeStage, descriptor: RoundDescriptor) -> bool:
    """Return whether the members' record of a stage's ranges also holds for a new descriptor."""
    before = stage.descriptor
    ids, weights = {record.signing_key for record in descriptor.candidates}, dict(descriptor.staleness)
    # Any four of the earlier candidates may have computed the ranges, and two of those must remain.
    num_gone = sum(record.signing_key not in ids for record in before.candidates)
    return (
        not stage.is_retired
        and before.work_digest == descriptor.work_digest
        and all(weights.get(site, weight) == weight for site, weight in before.staleness)
        and num_gone <= NUM_MEMBERS - NUM_WITNESSES
    )


def renew_exchange_keys(fed: Federation, stage: CommitteeStage) -> CommitteeStage | None:
    """Request the contributions again if too few candidates still have the keys for which they were encrypted.

    Keys expire after two weeks, and a restored home lacks them. Returns None if the stage can go on.
    Call this before the uploads are fixed, since members accept no others afterwards.
    """
    earlier = stage.descriptor.candidates
    live = [find_record(fed, stage.descriptor.run, Candidate(record.site, record.signing_key)) for record in earlier]
    same = [holds_key(fed, new, old) for old, new in zip(earlier, live, strict=True) if new is not None]
    committee = fed.rosters.committee(stage.roster_version)
    if committee is None or not sum(same) < NUM_MEMBERS <= len(same):
        return None
    records = list_records(fed, stage.descriptor.run, committee, earlier)
    descriptor = replace(stage.descriptor, candidates=records)
    return fed.committee.open(descriptor, stage.roster_version, stage.attempt, stage.range_attempt)


def build_update_descriptor(fed: Federation, stage: CommitteeStage, exponents: tuple[int, ...]) -> RoundDescriptor:
    """Return the descriptor that follows a range stage. It adds the candidates that have connected since."""
    committee, earlier = fed.rosters.committee(stage.roster_version), stage.descriptor.candidates
    records = list_records(fed, stage.descriptor.run, committee, earlier) if committee else ()
    candidates = records if len(records) >= NUM_MEMBERS else earlier
    return replace(stage.descriptor, stage=Stage.UPDATE, exponents=exponents, candidates=candidates)


def select_uploads(
    fed: Federation, descriptor: RoundDescriptor, contributions: Mapping[str, ContributionHeader], needed: int
) -> dict[str, ContributionHeader]:
    """Return the most contributions that allow one committee of connected candidates.

    The set cannot change later, so a site's list of allowed candidates could bind the round to a failing member. As
    long as ``needed`` contributions remain, no list may therefore impose a suspect, or rule out every substitute for
    its own site.
    """
    connected = {descriptor.candidates[index].site: index for index in list_connected(fed, descriptor)}
    suspects = {name for failure in fed.committee.list_failures(descriptor.run) for name in failure.suspects}

    def choose(offered: Mapping[str, ContributionHeader]) -> dict[str, ContributionHeader]:
        sites, allowed = list(offered), [header.allowed for header in offered.values()]
        trusted = [index for name, index in connected.items() if name not in suspects]
        indices = choose_uploads(len(descriptor.candidates), trusted, allowed)
        if len(indices) < needed:
            indices = choose_uploads(len(descriptor.candidates), connected.values(), allowed)
        return {sites[index]: offered[sites[index]] for index in indices}

    chosen = choose(contributions)
    while (site := _find_irreplaceable(chosen, connected)) is not None:
        contributions = {other: header for other, header in contributions.items() if other != site}
        if len(without := choose(contributions)) < needed:
            break
        chosen = without
    return chosen


def find_unmet_limits(
    fed: Federation, stage: CommitteeStage, uploads: Mapping[str, ContributionHeader], ranged: Collection[str]
) -> dict[str, str]:
    """Return the sites that must be left out so that the limits of the others hold, each with its reason.

    Under a weighted rule, one late site would exclude every strict site, so the late site is left out if that helps.
    """
    descriptor, roster_size = stage.descriptor, len(fed.rosters.roster(stage.roster_version).public_keys)

    def find_violations(sites: Collection[str]) -> dict[str, str]:
        inputs = Inputs(
            aggregator=descriptor.aggregator,
            roster_size=roster_size,
            num_admitted=len(sites),
            num_missing=max(0, descriptor.min_updates - len(sites)),
            num_unranged=sum(site not in ranged for site in sites),
        )
        limits = {site: uploads[site].limits for site in sites}
        return {site: reason for site, each in limits.items() if each and (reason := each.find_violation(inputs))}

    unmet: dict[str, str] = {}
    while found := find_violations(kept := [site for site in uploads if site not in unmet]):
        on_time = [site for site in kept if site in ranged]
        if descriptor.is_weighted and (found.keys() & on_time) - find_violations(on_time).keys():
            found = {site: _LATE for site in kept if site not in ranged}
        unmet |= found
    return unmet


def _find_irreplaceable(uploads: Mapping[str, ContributionHeader], connected: Mapping[str, int]) -> str | None:
    """Return a candidate that must be a member only because of the list in its own upload."""
    for site in sorted(uploads.keys() & connected.keys()):
        others = set(connected.values()).intersection(*(uploads[each].allowed for each in uploads if each != site))
        usable = others.intersection(uploads[site].allowed)
        if connected[site] in usable and len(usable) == NUM_MEMBERS < len(others):
            return site
    return None
