"""Whatever a site outside the committee sends, the round finishes at its first attempt with default settings."""

import asyncio
import hashlib
import os
from dataclasses import replace

import committee_task as reference
import pytest
from committee_federation import make_plan
from committee_task import assert_close, follow
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from foedus.errors import StaleRound
from foedus.privacy.committee.protocol.descriptor import Stage
from foedus.privacy.committee.protocol.header import create_header
from foedus.privacy.committee.upload_limits import UploadLimits
from foedus.privacy.secagg.crypto.keys import generate_secret
from foedus.protos.messages import (
    Delivery,
    Evaluation,
    Heartbeat,
    Phase,
    PrivacyReport,
    Ready,
    Refusal,
    SecureMessage,
    Work,
)
from foedus.protos.wire import site_message_to_pb

pytestmark = pytest.mark.slow
STAGES = pytest.mark.parametrize("stage", Stage, ids=lambda stage: stage.name.lower())
QUIET = {"evaluation": {"every": 0}}  # the hand-written site does not evaluate


async def begin(world, stage, rule="trimmed-mean", honest=4, candidates=range(4), **fields):
    """Start a run whose last site is hand-written, and answer honestly until ``stage``."""
    await world.set_up(honest + 1, candidates, started=range(honest))
    site = await world.impersonate(honest)
    run = await world.submit(make_plan(rule, **QUIET, **fields))
    if stage is Stage.UPDATE:
        await site.answer()
    return run, site


async def check(world, run, rule, f, sites):
    assert_close((await world.finished(run)).trainable_D, follow(rule, f, sites, (1,)))
    assert world.fed.rounds.last(run).attempt == 1
    assert not world.events("committee_job_failed")


def resign(site, header, data, **changes):
    return replace(header, sha256=hashlib.sha256(data).digest(), **changes).sign(site.signer), data


DAMAGE = {
    "no-header": lambda site, header, data: (b"", data),
    "garbage-header": lambda site, header, data: (os.urandom(len(header.to_bytes())), data),
    "signature": lambda site, header, data: (header.sign(Ed25519PrivateKey.generate()), data),
    "other-file": lambda site, header, data: (header, os.urandom(len(data))),
    "short": lambda site, header, data: resign(site, header, data[:-8]),
    "three-candidates": lambda site, header, data: resign(
        site, header, data, allowed=(0, 1, 2), boxes=header.boxes[:3]
    ),
    "boxes": lambda site, header, data: resign(site, header, data, boxes=header.boxes[::-1]),
    "ephemeral-key": lambda site, header, data: resign(site, header, data, ephemeral_key=bytes(32)),
}


@pytest.mark.sample("update-signature")
@pytest.mark.parametrize("damage", DAMAGE)
@STAGES
async def test_invalid_contribution_does_not_stop_the_round(world, stage, damage):
    """Krum needs five updates with f = 1. A lower f and a default in the fifth place both select the same update."""
    run, site = await begin(world, stage, "krum")
    order, descriptor = await site.next_offer()
    await site.deliver(order, *DAMAGE[damage](site, *site.contribute(descriptor)))
    await check(world, run, reference.krum, 0, range(4))
    assert world.parts(run)["s4"].verdict == "rejected"


async def test_random_bytes_under_valid_headers_are_one_outlier(world):
    run, site = await begin(world, Stage.RANGES, "krum")
    for _ in Stage:
        order, descriptor = await site.next_offer()
        await site.deliver(order, *resign(site, *(lambda h, d: (h, os.urandom(len(d))))(*site.contribute(descriptor))))
    await world.finished(run)
    assert world.parts(run)["s4"].code == "LeftOut"


async def test_header_of_another_site_is_invalid(world):
    run, site = await begin(world, Stage.RANGES)
    order, _ = await site.next_offer()
    await world.until(lambda: world.count_accepted(run, Stage.RANGES) == 4)
    header = world.fed.committee.list_contributions(run, 1)["s0"]
    receipt = await site.deliver(order, header, world.fed.inbox.update(run, 1, "s0").read_bytes())
    assert "signed by another site" in receipt.reason
    await check(world, run, reference.trimmed_mean, 1, range(4))


@pytest.mark.parametrize("code", ["PolicyRefused", "TaskFailed", "SecureSumFailed", "no such code"])
@STAGES
async def test_refusal(world, stage, code):
    run, site = await begin(world, stage)
    await site.next_offer()
    site.say(site_message_to_pb(Refusal(Work(run, 1, Phase.TRAIN), code.replace(" ", ""), "model-reused")))
    await check(world, run, reference.trimmed_mean, 1, range(4))


@STAGES
async def test_reports_out_of_turn(world, stage):
    run, site = await begin(world, stage)
    order, _ = await site.next_offer()
    work = Work(run, 1, Phase.TRAIN)
    for message in (
        PrivacyReport(run, 1, 1e9, None, 1e-5, disjoint=False),
        SecureMessage(work, os.urandom(200)),
        Ready(work, order.model_sha256),
        Evaluation(work, order.model_sha256, 1, {"loss": 0.0}),
        Delivery(work, 1, "s4", "s0"),
    ):
        site.say(site_message_to_pb(message))
        site.say(None)
        await world.until(lambda: world.fed.sessions.get("s4") is None)
        site = await world.impersonate(4)
    await world.until(lambda: world.count_accepted(run, stage) == 4)
    world.skip(121, run)
    await check(world, run, reference.trimmed_mean, 1, range(4))


@STAGES
async def test_silence_costs_one_deadline(world, stage):
    run, _ = await begin(world, stage)
    await world.until(lambda: world.count_accepted(run, stage) == 4)
    world.skip(121, run)
    await check(world, run, reference.trimmed_mean, 1, range(4))
    assert world.parts(run)["s4"].verdict == "absent"


@STAGES
async def test_endless_progress_ends_at_the_straggler_limit(world, stage):
    run, site = await begin(world, stage)
    await world.until(lambda: world.count_accepted(run, stage) == 4)
    session = world.fed.sessions.get("s4")
    for progress in range(1, 37):  # an hour
        assert world.parts(run)["s4"].verdict == "asked"  # an honest slow site has this long too
        seen = session.last_seen
        site.say(site_message_to_pb(Heartbeat(Work(run, 1, Phase.TRAIN), progress)))
        await world.until(lambda seen=seen: session.last_seen > seen)
        world.skip(100, run)
    await check(world, run, reference.trimmed_mean, 1, range(4))
    assert "straggler_factor" in world.parts(run)["s4"].reason


async def test_repeated_and_outdated_contributions_change_nothing(world):
    run, site = await begin(world, Stage.RANGES)
    slow = world.hold(0)
    order, first = await site.next_offer()
    await site.deliver(order, *site.contribute(first))
    zeros = bytes(len(site.contribute(first)[1]))
    seeds = [generate_secret() for _ in first.candidates]
    second = create_header(first, site.signer, hashlib.sha256(zeros).digest(), seeds, range(4), UploadLimits())
    await site.deliver(order, second, zeros)
    assert world.parts(run)["s4"].sha256 != second.sha256.hex()
    slow.unlink()
    order, descriptor = await site.next_offer()
    with pytest.raises(StaleRound, match="another stage"):
        await site.deliver(order, *site.contribute(first))
    await site.deliver(order, *site.contribute(descriptor))
    await check(world, run, reference.trimmed_mean, 1, range(5))


@STAGES
async def test_list_that_needs_an_offline_candidate_is_left_out(world, stage):
    slow = world.hold(0)
    run, site = await begin(world, Stage.RANGES, honest=5, candidates=range(5), cohort={"quorum": 4})
    await world.until(lambda: world.count_accepted(run, Stage.RANGES) == 4)
    await world.stop(4)
    slow.unlink()
    if stage is Stage.UPDATE:
        await site.answer()
    await site.answer(allowed=range(1, 5))
    await world.until(lambda: world.count_accepted(run, Stage.UPDATE) == 4 + (stage is Stage.UPDATE))
    world.skip(121, run)
    await check(world, run, reference.trimmed_mean, 1, range(4))
    assert "does not allow the committee" in world.parts(run)["s5"].reason


async def test_slow_site_joins_after_another_answers_only_the_first_stage(world):
    slow = world.hold(3)
    run, site = await begin(world, Stage.UPDATE)
    await world.until(lambda: world.count_accepted(run, Stage.RANGES) == 4)
    world.skip(121, run)
    await site.next_offer()
    await world.until(lambda: world.count_accepted(run, Stage.UPDATE) == 3)
    world.skip(121, run)
    await world.until(lambda: world.fed.rounds.last(run).attempt == 2)
    slow.unlink()
    await world.until(lambda: world.count_accepted(run, Stage.UPDATE) == 4)
    world.skip(121, run)
    assert_close((await world.finished(run)).trainable_D, follow(reference.trimmed_mean, 1, range(4), (1,)))
    assert [job["stage"] for job in world.events("committee_job_finished")] == ["ranges", "update"]
    assert world.trained(run)[:4] == [[1]] * 4
    assert "s3" in world.notices(run)["committee_joined_late"].text


async def test_site_that_is_always_ready_first_cannot_block_an_asynchronous_buffer(world):
    slow = world.hold(3)
    run, site = await begin(world, Stage.RANGES, coordinator="asynchronous", buffer={"size": 4}, cohort={"quorum": 4})

    async def claim_to_be_ready():
        while order := await site.hear("assignment"):
            ready = Ready(Work(run, 1, Phase.PREPARE), order.model_sha256)
            refusal = Refusal(Work(run, 1, Phase.TRAIN), "TaskFailed", "no")
            site.say(site_message_to_pb(refusal if order.HasField("committee") else ready))

    claims = asyncio.create_task(claim_to_be_ready())
    await world.until(lambda: world.fed.rounds.last(run) and world.fed.rounds.last(run).attempt == 2)
    slow.unlink()
    model = await world.finished(run)
    claims.cancel()
    assert_close(model.trainable_D, follow(reference.trimmed_mean, 1, range(4), (1,)))
    assert world.fed.rounds.last(run).attempt == 2


async def test_more_invalid_uploads_than_f_fail_only_the_attempt(world):
    await world.set_up(6, range(4), started=range(4))
    sites = [await world.impersonate(index) for index in (4, 5)]
    run = await world.submit(make_plan(**QUIET))
    for site in sites:
        order, descriptor = await site.next_offer()
        await site.deliver(order, *DAMAGE["boxes"](site, *site.contribute(descriptor)))
    for _ in Stage:
        for site in sites:
            await site.answer()
    assert_close((await world.finished(run)).trainable_D, follow(reference.trimmed_mean, 1, range(6), (1,)))
    assert world.fed.rounds.last(run).attempt == 2


async def test_ranges_are_computed_again_if_limits_need_a_late_site(world):
    slow = world.hold(3)
    run, _ = await begin(world, Stage.UPDATE)
    policy = world.homes["s0"].policy
    policy.write_text("smallest_cohort = 4\n" + policy.read_text())
    for stage, count in ((Stage.RANGES, 4), (Stage.UPDATE, 3)):
        await world.until(lambda stage=stage, count=count: world.count_accepted(run, stage) == count)
        world.skip(121, run)
    await world.until(lambda: world.fed.rounds.last(run).attempt == 2)
    slow.unlink()
    for stage in (Stage.UPDATE, Stage.RANGES, Stage.UPDATE):  # the hand-written site stays silent
        await world.until(lambda stage=stage: world.count_accepted(run, stage) == 4)
        world.skip(121, run)
    assert_close((await world.finished(run)).trainable_D, follow(reference.trimmed_mean, 1, range(4), (1,)))
    assert [job["stage"] for job in world.events("committee_job_finished")] == ["ranges", "ranges", "update"]
