"""Asynchronous runs do not wait for slow sites, and weight stale updates by their staleness."""

from __future__ import annotations

import asyncio
import os
import time
from dataclasses import replace

import numpy as np
import pytest
from foedus.core.clock import ManualClock
from foedus.errors import AccessDenied, DiskFull
from foedus.plan import AggregatorPlan, Cohort, FedAvg
from foedus.plan import Evaluation as EvaluationPlan
from foedus.protos.fields import from_pb
from foedus.protos.messages import Evaluation, Phase, Refusal, Work
from foedus.protos.v1 import operations_pb2
from foedus.protos.wire import site_message_to_pb
from foedus.server.coordinators import opening
from foedus.server.storage.records import RunState
from loopback import RawSite, loopback, plan, update_bytes
from real_sites import TASK, enrolled, serving

pytestmark = pytest.mark.timeout(60)


def buffered(rounds, size=2, **buffer):
    return plan(coordinator="asynchronous", rounds=rounds, buffer={"size": size, **buffer}, cohort={})


async def connected(local, *names):
    sites = [local.site(name) for name in names]
    for site in sites:
        await site.connect()
    return sites


async def ordered(site, round, phase=Phase.TRAIN):
    """The site's order for a round; those that are said once more are skipped."""
    while from_pb(Work, (order := await site.hear("assignment")).work) != Work(order.work.run, round, phase):
        pass
    return order


async def opened(local, run, number):
    """Wait for a round; what came before is in a model then."""
    while local.fed.rounds.last(run).number < number:
        await asyncio.sleep(0.01)


async def trained(site, round, value):
    receipt = await site.upload(await ordered(site, round), update_bytes(value))
    assert receipt.accepted, receipt.reason


async def measured(site, round, loss):
    """The site's order to measure a round's model, which it does."""
    order = await ordered(site, round, Phase.EVALUATE)
    assert await site.download(order.model_sha256)
    site.say(site_message_to_pb(Evaluation(from_pb(Work, order.work), order.model_sha256, 10, {"loss": loss})))
    return order


def by_hand():
    """A clock that stands still until a test lets time pass."""
    return ManualClock(time.time())


def told(shown, round, site):
    return next(p for p in shown.rounds[round - 1].participations if p.site == site)


async def test_a_slow_site_holds_nobody_up_and_its_update_counts_less(tmp_path):
    async with loopback(tmp_path) as local:
        a, b, slow = await connected(local, "a", "b", "slow")
        run = await local.submit(buffered(rounds=4))
        late = await ordered(slow, 1)
        for round in (1, 2, 3):
            await trained(a, round, 1.0)
            await trained(b, round, 3.0)
        fresh = await ordered(a, 4)
        assert (await slow.upload(late, update_bytes(8.0))).accepted
        assert (await a.upload(fresh, update_bytes(1.0))).accepted
        shown = await local.ended(run)
        assert (shown.state, shown.round) == ("finished", 4)
        # Three models are between: (1 + 3)^-1/2.
        expected = 3 * 2.0 + (1.0 + 8.0 / 2) / 2
        np.testing.assert_allclose(local.model(shown.last_sha256).trainable_D, np.full(4, expected), rtol=1e-6)
        assert told(shown, 1, "slow").weight == pytest.approx(0.25)


async def test_fedasync_moves_the_model_towards_that_of_a_site(tmp_path):
    async with loopback(tmp_path) as local:
        a, slow = await connected(local, "a", "slow")
        run = await local.submit(buffered(rounds=4, size=1, algorithm="fedasync", mixing=0.5))
        late = await ordered(slow, 1)
        for round in (1, 2, 3):
            await trained(a, round, 4.0)
        assert (await slow.upload(late, update_bytes(8.0, buffers=9.0))).accepted
        shown = await local.ended(run)
        w = 0.0
        for _ in range(3):
            w = w / 2 + (w + 4.0) / 2
        expected = 0.75 * w + 0.25 * 8.0  # its model is 0 + 8, and 3 models old: α = 1/2 (1 + 3)^-1/2
        last = local.model(shown.last_sha256)
        np.testing.assert_allclose(last.trainable_D, np.full(4, expected), rtol=1e-6)
        np.testing.assert_allclose(last.buffers_B, [3.0, 3.0], rtol=1e-6)
        assert [path.name for path in local.fed.blobs.folder.iterdir() if "." in path.name] == []


async def test_a_robust_rule_over_the_buffer_withstands_a_liar_of_any_age(tmp_path):
    async with loopback(tmp_path) as local:
        honest, (liar,) = await connected(local, "a", "b", "c"), await connected(local, "liar")
        wanted = buffered(rounds=2, size=3).model_copy(
            update={"cohort": Cohort(quorum=3), "aggregator": AggregatorPlan(name="median", f=1)}
        )
        run = await local.submit(wanted)
        old = await ordered(liar, 1)
        for site, value in zip(honest, (1.0, 2.0, 3.0), strict=True):
            await trained(site, 1, value)
        assert (await liar.upload(old, update_bytes(1e9))).accepted
        for site, value in zip(honest[:2], (1.0, 2.0), strict=True):
            await trained(site, 2, value)
        shown = await local.ended(run)
        np.testing.assert_allclose(local.model(shown.last_sha256).trainable_D, np.full(4, 4.0), rtol=1e-6)


async def test_an_old_update_that_is_worthless_counts_against_its_site(tmp_path):
    async with loopback(tmp_path) as local:
        a, liar = await connected(local, "a", "liar")
        run = await local.submit(buffered(rounds=2, size=1))
        old = await ordered(liar, 1)
        await trained(a, 1, 1.0)
        fresh = await ordered(a, 2)
        assert not (await liar.upload(old, update_bytes(np.nan))).accepted
        assert (await a.upload(fresh, update_bytes(1.0))).accepted
        assert (await local.ended(run)).state == "finished"
        standings = {site: local.fed.registry.get_reputation(site) for site in ("a", "liar")}
        assert {site: (s.rounds_judged, s.rejection_rate > 0) for site, s in standings.items()} == {
            "a": (2, False),
            "liar": (1, True),
        }


async def test_a_buffer_of_everybodys_updates_makes_the_synchronous_model_to_the_byte(tmp_path):
    async with loopback(tmp_path) as local:
        sites, found = await connected(local, "a", "b"), []
        for wanted in (plan(rounds=3), buffered(rounds=3)):
            run = await local.submit(wanted)
            for round in (1, 2, 3):
                for site, value in zip(sites, (0.1, 0.7), strict=True):
                    await trained(site, round, value / round)
            found.append((await local.ended(run)).last_sha256)
        assert found[0] == found[1]


async def test_the_model_that_a_slow_site_was_given_is_kept_for_it(tmp_path):
    async with loopback(tmp_path) as local:
        a, slow = await connected(local, "a", "slow")
        run = await local.submit(buffered(rounds=5, size=1))
        await trained(slow, 1, 1.0)
        late = await ordered(slow, 2)
        for round in (1, 3, 4):
            await trained(a, round, 1.0)
        fresh = await ordered(a, 5)
        assert await slow.download(late.model_sha256)
        with pytest.raises(AccessDenied):
            await slow.download(fresh.model_sha256)
        assert (await slow.upload(late, update_bytes(1.0))).accepted
        shown = await local.ended(run)
        assert shown.state == "finished"
        assert late.model_sha256 not in {path.name for path in local.fed.blobs.folder.iterdir()}


async def test_update_of_stale_or_wrong_model_is_rejected(tmp_path):
    async with loopback(tmp_path) as local:
        a, slow = await connected(local, "a", "slow")
        await local.submit(buffered(rounds=9, size=1, max_staleness=1))
        late = await ordered(slow, 1)
        for round in (1, 2):
            await trained(a, round, 1.0)
        release = await slow.hear("release")
        assert (release.work.round, release.reason) == (
            1,
            "the update is too stale: its model is 2 versions old, and buffer.max_staleness is 1",
        )
        receipt = await slow.upload(late, update_bytes(8.0))
        assert (receipt.accepted, receipt.code, receipt.reason) == (False, "StaleRound", release.reason)
        anew = await ordered(slow, 3)
        receipt = await slow.upload(anew, update_bytes(8.0), model_sha256="ab" * 32)
        assert (receipt.accepted, receipt.code) == (False, "StaleRound")
        assert "starts from model abababababab" in receipt.reason


async def test_a_buffer_has_one_update_of_a_site_however_fast_it_is(tmp_path):
    async with loopback(tmp_path) as local:
        fast, slow = await connected(local, "fast", "slow")
        run = await local.submit(buffered(rounds=2))
        first, late = await ordered(fast, 1), await ordered(slow, 1)
        assert (await fast.upload(first, update_bytes(1.0))).accepted
        again = await fast.upload(first, update_bytes(5.0))
        assert (again.accepted, again.reason) == (False, "another update of the same site was already accepted")
        assert (await slow.upload(late, update_bytes(3.0))).accepted
        order = await fast.hear("assignment")
        assert order.work.round == 2, "it is asked again once its update is in a model"
        np.testing.assert_allclose(local.model(order.model_sha256).trainable_D, np.full(4, 2.0))
        assert local.fed.rounds.last(run).number == 2


async def test_late_update_is_dropped_with_zero_max_staleness(tmp_path):
    async with loopback(tmp_path) as local:
        a, slow = await connected(local, "a", "slow")
        await local.submit(buffered(rounds=2, size=1, max_staleness=0))
        late = await ordered(slow, 1)
        await trained(a, 1, 2.0)
        assert (
            await slow.hear("release")
        ).reason == "the update is too stale: its model is 1 versions old, and buffer.max_staleness is 0"
        assert not (await slow.upload(late, update_bytes(8.0))).accepted
        await ordered(slow, 2)


@pytest.mark.parametrize("every", [1, 3])
async def test_a_restart_goes_on_measuring_beside_the_next_round(tmp_path, every):
    async with loopback(tmp_path) as local:
        a, b = await connected(local, "a", "b")
        wanted = buffered(rounds=6, size=1).model_copy(update={"evaluation": EvaluationPlan(every=every)})
        run = await local.submit(wanted)
        await ordered(b, 1)
        for round in range(1, 2 * every):
            await trained(a, round, 1.0)
        await ordered(a, 2 * every)
    async with loopback(tmp_path) as local:
        for site in (a, b):
            order = await measured(await reconnected(local, site), every, 0.5)
        while (best := local.fed.runs.find(run).best_sha256) is None:
            await asyncio.sleep(0.01)
        assert best == order.model_sha256


async def test_the_buffer_does_not_wait_for_a_site_of_which_nothing_moves(tmp_path):
    async with loopback(tmp_path, by_hand()) as local:
        a, gone = await connected(local, "a", "gone")
        run = await local.submit(buffered(rounds=1).model_copy(update={"cohort": Cohort(deadline_seconds=60)}))
        await ordered(gone, 1)
        await trained(a, 1, 2.0)
        local.let_pass(60, Work(run, 1, Phase.TRAIN))
        shown = await local.ended(run)
        assert shown.state == "finished"
        assert (told(shown, 1, "gone").verdict, told(shown, 1, "a").weight) == ("absent", 1.0)


@pytest.mark.parametrize("first", ["the time is over", "an update comes"])
async def test_a_round_whose_time_is_over_lets_a_slow_site_go_on(tmp_path, first):
    async with loopback(tmp_path, by_hand()) as local:
        a, slow = await connected(local, "a", "slow")
        bounded = Cohort(deadline_seconds=60, round_seconds=30)
        run = await local.submit(buffered(rounds=2).model_copy(update={"cohort": bounded}))
        late = await ordered(slow, 1)
        if first == "the time is over":
            local.let_pass(30, Work(run, 1, Phase.TRAIN))
        await trained(a, 1, 2.0)
        if first == "an update comes":
            local.let_pass(30, Work(run, 1, Phase.TRAIN))
        await ordered(a, 2)
        assert (await slow.upload(late, update_bytes(8.0))).accepted
        local.let_pass(30, Work(run, 2, Phase.TRAIN))
        shown = await local.ended(run)
        assert [told(shown, 1, site).verdict for site in ("a", "slow")] == ["accepted", "accepted"]


async def test_a_site_that_comes_while_others_are_at_work_need_not_wait_for_them(tmp_path):
    async with loopback(tmp_path) as local:
        (slow,) = await connected(local, "slow")
        run = await local.submit(buffered(rounds=2, size=1))
        await ordered(slow, 1)
        (a,) = await connected(local, "a")
        await trained(a, 1, 2.0)
        await trained(a, 2, 2.0)
        assert (await local.ended(run)).state == "finished"


async def test_empty_round_reassigns_all_sites(tmp_path):
    async with loopback(tmp_path, by_hand()) as local:
        (a,) = await connected(local, "a")
        wanted = buffered(rounds=1, size=1)
        run = await local.submit(
            wanted.model_copy(update={"cohort": Cohort(deadline_seconds=60), "max_failed_rounds": 1})
        )
        await ordered(a, 1)
        local.let_pass(60, Work(run, 1, Phase.TRAIN))
        assert (await a.hear("release")).reason == "no progress for 60 s"
        await trained(a, 1, 2.0)
        assert (await local.ended(run)).state == "finished"


async def test_without_any_lead_all_begin_together_and_end_in_the_synchronous_model(tmp_path):
    """Each site goes half of the way to where it wants to be, from whatever model it was given."""
    goals, w = {"a": 1.0, "b": 2.0, "slow": 6.0}, 0.0
    for _ in range(2):
        w += np.mean([(goal - w) / 2 for goal in goals.values()])
    async with loopback(tmp_path) as local:
        sites = dict(zip(goals, await connected(local, *goals), strict=True))
        wanted = buffered(rounds=6, size=1, max_lead=0, staleness="constant")
        run = await local.submit(wanted.model_copy(update={"server_optimizer": FedAvg(learning_rate=1 / 3)}))
        for first in (1, 4):
            orders = {name: await ordered(site, first) for name, site in sites.items()}
            now = local.model(orders["a"].model_sha256).trainable_D[0]
            for number, (name, order) in enumerate(orders.items(), first):
                assert (await sites[name].upload(order, update_bytes((goals[name] - now) / 2))).accepted
                await opened(local, run, min(number + 1, 6))
        shown = await local.ended(run)
        np.testing.assert_allclose(local.model(shown.last_sha256).trainable_D, np.full(4, w), rtol=1e-6)


async def test_who_may_not_lead_waits_however_many_models_others_make_meanwhile(tmp_path):
    async with loopback(tmp_path) as local:
        fast, other, _ = await connected(local, "fast", "other", "slow")
        run = await local.submit(buffered(rounds=9, size=1, max_lead=0, max_staleness=1))
        await trained(fast, 1, 1.0)
        await opened(local, run, 2)
        await connected(local, "second")
        await trained(other, 1, 1.0)
        await opened(local, run, 3)
        third, fourth = await connected(local, "third", "fourth")
        await ordered(fourth, 3)
        await trained(third, 3, 1.0)
        await opened(local, run, 4)
        await trained(fourth, 3, 1.0)
        assert (await fast.hear("assignment")).work.round == 5, "once the last of them has trained as often"


async def test_a_site_that_refuses_holds_nobody_up_who_may_not_lead(tmp_path):
    async with loopback(tmp_path) as local:
        a, sated = await connected(local, "a", "sated")
        run = await local.submit(buffered(rounds=3, size=1, max_lead=0))
        for round in (1, 2, 3):
            order = await ordered(sated, round)
            sated.say(site_message_to_pb(Refusal(from_pb(Work, order.work), "SiteVeto", "not today")))
            await trained(a, round, 1.0)
        assert (await local.ended(run)).state == "finished"


async def test_what_comes_after_the_buffer_has_closed_is_for_the_next_model(tmp_path, monkeypatch):
    def full(*_):
        monkeypatch.undo()
        raise DiskFull("no room for the model")

    monkeypatch.setattr("foedus.server.protection.plain.mode.aggregate_plain", full)
    async with loopback(tmp_path) as local:
        a, b = await connected(local, "a", "b")
        run = await local.submit(buffered(rounds=2, size=1))
        late = await ordered(b, 1)
        await trained(a, 1, 1.0)
        while local.fed.runs.find(run).state is not RunState.PAUSED:
            await asyncio.sleep(0.01)
        assert (await b.upload(late, update_bytes(8.0))).accepted
        await local.operator().ChangeRun(operations_pb2.ChangeRunRequest(run=run, action="resume"))
        shown = await local.ended(run)
        assert [told(shown, 1, site).weight for site in "ab"] == pytest.approx([1.0, 2**-0.5])
        expected = np.full(4, 1.0 + 8.0 / 2**0.5)
        np.testing.assert_allclose(local.model(shown.last_sha256).trainable_D, expected, rtol=1e-6)


async def test_a_slow_evaluation_stops_nobody(tmp_path):
    async with loopback(tmp_path) as local:
        a, slow = await connected(local, "a", "slow")
        run = await local.submit(buffered(rounds=4, size=1).model_copy(update={"evaluation": EvaluationPlan()}))
        await ordered(slow, 1)
        for round in (1, 2, 3):
            await trained(a, round, 2.0)
        await measured(a, 3, 0.6)
        await trained(a, 4, 2.0)
        for round, losses in ((1, (0.9, 0.7)), (4, (0.3, 0.5))):
            for site, loss in zip((a, slow), losses, strict=True):
                await measured(site, round, loss)
        shown = await local.ended(run)
        found = [round.evaluation_metrics.get("loss") for round in shown.rounds]
        assert found == [pytest.approx(0.8), None, 0.6, pytest.approx(0.4)]


async def test_the_target_ends_a_run_though_it_is_reached_beside_the_next_round(tmp_path):
    async with loopback(tmp_path) as local:
        a, b = await connected(local, "a", "b")
        wanted = buffered(rounds=9, size=1).model_copy(update={"evaluation": EvaluationPlan(target=0.6)})
        run = await local.submit(wanted)
        await ordered(b, 1)
        await trained(a, 1, 2.0)
        for site in (a, b):  # who is at work does so afterwards
            await measured(site, 1, 0.5)
        while local.fed.runs.find(run).best_sha256 is None:
            await asyncio.sleep(0.01)
        await trained(a, 2, 2.0)
        for site in (a, b):
            await measured(site, 2, 0.5)
        shown = await local.ended(run)
        assert (shown.state, shown.round) == ("finished", 2)


async def test_busy_sites_also_evaluate_the_final_model(tmp_path):
    async with loopback(tmp_path) as local:
        a, slow = await connected(local, "a", "slow")
        run = await local.submit(buffered(rounds=1, size=1).model_copy(update={"evaluation": EvaluationPlan()}))
        await ordered(slow, 1)
        await trained(a, 1, 2.0)
        assert (await slow.hear("release")).reason == "the run's final model is complete"
        for site, loss in ((a, 0.5), (slow, 0.7)):
            await measured(site, 1, loss)
        shown = await local.ended(run)
        assert dict(shown.rounds[0].evaluation_metrics) == {"loss": pytest.approx(0.6)}


async def hear_work(site):
    return (await site.hear_any("assignment", "release"))[1]


async def test_a_site_that_comes_back_is_still_at_work_on_its_old_order(tmp_path):
    async with loopback(tmp_path) as local:
        a, slow = await connected(local, "a", "slow")
        await local.submit(buffered(rounds=9, size=1))
        late = await ordered(slow, 1)
        for round in (1, 2):
            await trained(a, round, 1.0)
        await ordered(a, 3)
        slow = await reconnected(local, slow)
        assert await hear_work(slow) == late, "neither a release, which would call its training off, nor another order"


@pytest.mark.parametrize("first_in_set", [Phase.TRAIN, Phase.EVALUATE])
async def test_reconnecting_site_gets_assignments_in_their_original_order(tmp_path, monkeypatch, first_in_set):
    monkeypatch.setattr(Work, "__hash__", lambda work: 2 * work.round + (work.phase is not first_in_set))
    async with loopback(tmp_path) as local:
        a, slow = await connected(local, "a", "slow")
        await local.submit(buffered(rounds=9, size=1).model_copy(update={"evaluation": EvaluationPlan()}))
        training = await ordered(slow, 1)
        await trained(a, 1, 1.0)
        evaluation = await ordered(slow, 1, Phase.EVALUATE)
        slow = await reconnected(local, slow)
        assert [await hear_work(slow), await hear_work(slow)] == [training, evaluation]


GATED = TASK.replace("if SECRET_FAULT:", "with open({gate!r}, 'rb', 0) as gate:\n        gate.read(1)\n    if 0:")
SATED = TASK.replace("if SECRET_FAULT:", "if job.round > 2:")


@pytest.mark.quick
async def test_sites_of_the_sdk_go_on_beside_a_slow_one(tmp_path):
    path = tmp_path / "gate"
    os.mkfifo(path)
    async with loopback(tmp_path) as local:
        sated = await enrolled(local, "sated", source=SATED)
        slow = await enrolled(local, "slow", source=GATED.replace("{gate!r}", repr(str(path))))
        with open(os.open(path, os.O_RDWR), "wb", 0) as gate:
            async with serving(local, sated, slow):
                run = await local.submit(buffered(rounds=3, size=1))
                await local.happened(run, "work_refused")
                gate.write(b"!")
                shown = await local.ended(run)
        assert shown.state == "finished"
        assert (told(shown, 3, "sated").verdict, told(shown, 1, "slow").verdict) == ("refused", "accepted")
        expected = np.full(4, 2 + 3**-0.5)
        np.testing.assert_allclose(local.model(shown.last_sha256).trainable_D, expected, rtol=1e-6)


async def reconnected(local, old):
    """A site's new connection, perhaps to a server that was started anew."""
    known = replace(old.credentials, address=local.address)
    site = RawSite(old.name, local.open(known), known)
    await site.connect()
    return site


async def test_the_first_round_after_a_restart_waits_for_the_last_site(tmp_path, monkeypatch):
    wait_for_cohort = opening._wait_for_cohort
    is_due, may_open = asyncio.Event(), asyncio.Event()

    async def hold_round_2(fed, run, attempt):
        if attempt.number == 2:
            is_due.set()
            await may_open.wait()
        return await wait_for_cohort(fed, run, attempt)

    monkeypatch.setattr(opening, "_wait_for_cohort", hold_round_2)
    async with loopback(tmp_path) as local:
        a, b, c = await connected(local, "a", "b", "c")
        run = await local.submit(buffered(rounds=2, size=3))
        for site in (a, b, c):
            await trained(site, 1, 1.0)
        await is_due.wait()
    async with loopback(tmp_path) as local:
        a, b = [await reconnected(local, site) for site in (a, b)]
        may_open.set()
        while "waiting for c" not in local.fed.runs.find(run).reason:
            assert local.fed.rounds.last(run).number == 1
            await asyncio.sleep(0.01)
        for site, value in ((a, 1.0), (b, 2.0), (await reconnected(local, c), 6.0)):
            await trained(site, 2, value)
        shown = await local.ended(run)
        np.testing.assert_allclose(local.model(shown.last_sha256).trainable_D, np.full(4, 4.0), rtol=1e-6)


@pytest.mark.parametrize("lost", [False, True])
async def test_a_restart_finds_the_buffer_as_it_was(tmp_path, lost):
    async with loopback(tmp_path) as local:
        a, b, slow = await connected(local, "a", "b", "slow")
        run = await local.submit(buffered(rounds=2, size=2))
        late = await ordered(slow, 1)
        await trained(a, 1, 1.0)
        await trained(b, 1, 1.0)
        await ordered(a, 2)
        assert (await slow.upload(late, update_bytes(8.0))).accepted
        if lost:
            local.fed.inbox.update(run, 1, "slow").write_bytes(b"torn")
    async with loopback(tmp_path) as local:
        a = await reconnected(local, a)
        slow = await reconnected(local, slow)
        if lost:
            await trained(slow, 1, 8.0)
        await trained(a, 2, 1.0)
        shown = await local.ended(run)
        expected = 1.0 + (1.0 + 8.0 / 2**0.5) / 2
        np.testing.assert_allclose(local.model(shown.last_sha256).trainable_D, np.full(4, expected), rtol=1e-6)
