"""Asynchronous secure aggregation sums the updates that are ready, and the resulting model matches FedBuff."""

from __future__ import annotations

import time

import numpy as np
import pytest
from foedus.client_sdk.storage.secagg_store import SecAggStore
from foedus.core.clock import ManualClock
from foedus.errors import ConfigError
from foedus.plan import Buffer
from foedus.planning.staleness import discount
from foedus.planning.validation import validate_plan
from foedus.protos.fields import from_pb
from foedus.protos.messages import Phase, Ready, Work
from foedus.protos.v1 import common_pb2
from foedus.protos.wire import site_message_to_pb
from real_sites import serving
from secure_trial import VALUES, SecureTrial, secure_plan

MIXED = "[secure]\nmixed_models = true\nexample_weights = true\n"
SLOW = 4.0
DEADLINE_SECONDS = 30.0


def ready_plan(rounds=1, size=5, **buffer):
    return secure_plan(
        coordinator="asynchronous",
        buffer={"size": size, **buffer},
        rounds=rounds,
        cohort={"deadline_seconds": DEADLINE_SECONDS},
    )


async def gives_up(trial, site, run, round):
    """Let the time pass that a secure sum has for a site, once it waits for no other."""
    work = Work(run, round, Phase.TRAIN)

    def is_missed():
        return (session := trial.local.fed.secagg.find(work)) is not None and session.waiting == {site}

    await trial.until(is_missed, f"nobody but {site} is waited for")
    trial.local.let_pass(DEADLINE_SECONDS, work)


def ages(fed, run, round):
    """How many models old the update of each site in a round's sum was."""
    prepared = [
        (number, part)
        for number in range(1, round + 1)
        for part in fed.participations.in_phase(run, number, Phase.PREPARE)
    ]
    asked = {p.site for p in fed.participations.in_phase(run, round, Phase.TRAIN) if p.verdict == "accepted"}
    return {p.site: round - number for number, p in prepared if p.combined_in == round and p.site in asked}


def used(home, model_sha256):
    """The rounds in which a site remembers to have sent an update of a model."""
    store = SecAggStore.open(home.sums)
    try:
        return [training.round for training in store.trainings(model_sha256, Work("another", 1, Phase.TRAIN))]
    finally:
        store.close()


def step(values, each):
    """FedBuff's, except that a young update weighs no more than the next one where it would stand out."""
    weights = {site: discount(Buffer(size=5), age) for site, age in each.items()}
    most = max(w for w in weights.values() if sum(min(w, other) ** 2 for other in weights.values()) >= 3.99 * w**2)
    evened = {site: min(most, weight) for site, weight in weights.items()}
    longer = sum(weights.values()) / sum(evened.values())
    return longer * sum(values[site] * weight for site, weight in evened.items()) / len(each)


async def test_a_slow_site_holds_nobody_up_and_the_sum_is_the_step_of_the_unmasked_buffer(tmp_path):
    async with SecureTrial(tmp_path) as trial:
        homes = await trial.enrol(*VALUES, SLOW, policy=MIXED)
        trial.sign()
        slow, rounds = homes[-1], 6
        trial.hold(slow)
        async with serving(trial.local, *homes):
            run = await trial.submit(ready_plan(rounds=rounds))
            await trial.until(lambda: trial.local.fed.rounds.find(run, 3), "two models without the slow site")
            trial.let_go(slow)
            shown = await trial.local.ended(run)
        assert (shown.state, shown.reason, shown.round) == ("finished", "", rounds)
        values = {f"site-{n}": value for n, value in enumerate((*VALUES, SLOW))}
        found = [ages(trial.local.fed, run, number) for number in range(1, rounds + 1)]
        (late,) = (number for number, each in enumerate(found, 1) if each.get(slow.path.name) == number - 1)
        assert late > 2, "what it had from the first model is in a later sum"
        assert used(slow, trial.local.fed.rounds.find(run, 1).base_sha256) == [late], "and in no other from that model"
        steps = [step(values, each) for each in found]
        model = trial.local.model(shown.last_sha256)
        # Of each update a step of 1/1024 may be rounded, and as much of its weight.
        np.testing.assert_allclose(model.trainable_D, np.full(3, sum(steps)), atol=rounds * (1 + SLOW) / 1024)
        assert {len(each) for each in found} == {5}


async def test_dropout_is_excluded_and_trains_again(tmp_path):
    async with SecureTrial(tmp_path, clock=ManualClock(time.time())) as trial:
        await trial.enrol(*VALUES, policy=MIXED)
        (home,) = await trial.enrol(SLOW, names=("eve",))
        trial.sign()
        eve = await trial.raw(home)
        async with serving(trial.local, *trial.homes[:-1]):
            run = await trial.submit(ready_plan(size=6, rounds=2))
            await says_ready(eve.raw, 1)
            assert from_pb(Work, (await eve.raw.hear("assignment")).work) == Work(run, 1, Phase.TRAIN)
            await gives_up(trial, "eve", run, 1)
            release = await eve.raw.hear("release")
            assert release.reason == "no response; secure aggregation of round 1 continues without this site"
            await says_ready(eve.raw, 2)
            await gives_up(trial, "eve", run, 2)
            shown = await trial.local.ended(run)
        assert shown.state == "finished"
        assert shown.reason.startswith("went on without eve (2 of 2 rounds")
        model = trial.local.model(shown.last_sha256)
        np.testing.assert_allclose(model.trainable_D, np.full(3, 2 * np.mean(VALUES)), rtol=0, atol=1e-6)  # the dither
        assert trial.attempt(run) == 1


async def test_an_attempt_that_fails_is_made_again_with_what_lies_ready(tmp_path):
    async with SecureTrial(tmp_path, clock=ManualClock(time.time())) as trial:
        *_, last = await trial.enrol(*VALUES, policy=MIXED)
        (home,) = await trial.enrol(SLOW, names=("eve",))
        trial.sign()
        trial.hold(last)
        eve = await trial.raw(home)
        async with serving(trial.local, *trial.homes[:-1]):
            run = await trial.submit(ready_plan().model_copy(update={"max_failed_rounds": 1}))
            await says_ready(eve.raw, 1)
            await gives_up(trial, "eve", run, 1)
            while (await eve.raw.hear("release")).work.phase != common_pb2.PHASE_PREPARE:
                pass
            assert (await eve.raw.hear("assignment")).work.phase == common_pb2.PHASE_PREPARE
            trial.let_go(last)
            await trial.is_the_mean_of(run, *VALUES, without="eve")
        assert trial.attempt(run) == 2
        assert [trial.trained(site) for site in trial.homes[:-1]] == [["1"]] * 5


@pytest.mark.slow
async def test_who_is_ready_and_away_is_asked_again_before_a_sum_counts_on_it(tmp_path):
    async with SecureTrial(tmp_path) as trial:
        *_, last = await trial.enrol(*VALUES, policy=MIXED)
        (home,) = await trial.enrol(SLOW, names=("eve",))
        trial.sign()
        trial.hold(last)
        eve = await trial.raw(home)
        async with serving(trial.local, *trial.homes[:-1]):
            run = await trial.submit(ready_plan(size=6))
            await says_ready(eve.raw, 1)
            fed = trial.local.fed
            await trial.until(
                lambda: fed.participations.find(Work(run, 1, Phase.PREPARE), "eve").verdict == "accepted", ""
            )
            eve.raw.call.cancel()
            await trial.until(lambda: "eve" not in fed.available("toy"), "eve is away")
            trial.let_go(last)
            await trial.until(
                lambda: fed.participations.find(Work(run, 1, Phase.PREPARE), "eve").verdict == "asked", ""
            )
            assert fed.participations.in_phase(run, 1, Phase.TRAIN) == []
            await eve.raw.connect()
            await says_ready(eve.raw, 1)
            assert (await eve.raw.hear("assignment")).work.phase == common_pb2.PHASE_TRAIN


@pytest.mark.slow
async def test_a_sum_does_not_wait_until_a_site_is_done_with_another_run(tmp_path):
    async with SecureTrial(tmp_path) as trial:
        busy, *_, last = await trial.enrol(*VALUES, policy=MIXED)
        trial.sign()
        trial.hold(last)
        parts = trial.local.fed.participations
        async with serving(trial.local, *trial.homes):
            run = await trial.submit(ready_plan())
            await trial.until(
                lambda: [p.verdict for p in parts.in_phase(run, 1, Phase.PREPARE)].count("accepted") == 4, "four ready"
            )
            trial.hold(busy)
            other = await trial.submit(ready_plan(), start=1.0)
            await trial.until(
                lambda: parts.find(Work(other, 1, Phase.PREPARE), "site-0"), "it trains for the other run"
            )
            trial.let_go(last)
            await trial.is_the_mean_of(run, *VALUES)
            assert parts.find(Work(other, 1, Phase.PREPARE), "site-0").verdict == "asked"
            trial.let_go(busy)
            await trial.is_the_mean_of(other, *VALUES, start=1.0)


@pytest.mark.slow
async def test_stale_update_is_cancelled_and_site_trains_again(tmp_path):
    async with SecureTrial(tmp_path) as trial:
        homes = await trial.enrol(*VALUES, SLOW, policy=MIXED)
        trial.sign()
        trial.hold(homes[-1])
        async with serving(trial.local, *homes):
            run = await trial.submit(ready_plan(rounds=4, max_staleness=1))
            await trial.until(lambda: trial.local.fed.rounds.find(run, 3), "two models without the slow site")
            trial.let_go(homes[-1])
            shown = await trial.local.ended(run)
        assert (shown.state, shown.reason) == ("finished", "")
        part = trial.local.fed.participations.find(Work(run, 1, Phase.PREPARE), "site-5")
        assert (part.verdict, part.reason) == (
            "absent",
            "the update is too stale: its model is 2 versions old, and buffer.max_staleness is 1",
        )
        assert trial.local.fed.participations.find(Work(run, 3, Phase.PREPARE), "site-5") is not None


async def test_sites_that_allow_no_sum_over_several_models_train_for_none(tmp_path):
    async with SecureTrial(tmp_path) as trial:
        homes = await trial.enrol(*VALUES, policy='protections = ["masks"]\n')
        trial.sign()
        async with serving(trial.local, *homes):
            shown = await trial.local.ended(await trial.submit(ready_plan()))
        assert shown.state == "failed"
        assert "the site's policy does not allow secure.mixed_models" in shown.reason
        assert not any(map(trial.trained, homes))


async def says_ready(site, round):
    """The site's order to prepare an update in a round, which it says it has."""
    while (order := await site.hear("assignment")).work.phase != common_pb2.PHASE_PREPARE or order.work.round < round:
        pass
    site.say(site_message_to_pb(Ready(from_pb(Work, order.work), order.model_sha256)))


@pytest.mark.parametrize(
    ("changes", "told"),
    [
        ({"buffer": {"size": 5, "algorithm": "fedasync"}}, 'set buffer.algorithm = "fedbuff"'),
        ({"buffer": {"size": 5, "staleness": "hinge", "max_staleness": 1000}}, "lower buffer.max_staleness"),
        ({"secure": {"min_sites": 5}, "buffer": {"size": 4}}, "above buffer.size 4"),
        ({"secure": {"min_sites": 3, "min_honest": 3}, "buffer": {"size": 3}}, "Needs 4 sites .* 3 honest"),
        ({"aggregator": {"name": "median"}}, 'set protection = "auto"'),
    ],
)
def test_a_plan_that_cannot_be_is_refused_at_submission(changes, told):
    with pytest.raises(ConfigError, match=told):
        validate_plan(ready_plan().model_copy(update=validated(changes)))


def validated(changes):
    """The changed parts of a plan, read as from a file."""
    made = secure_plan(coordinator="asynchronous", cohort={}, **{"buffer": {"size": 5}, **changes})
    return {name: getattr(made, name) for name in changes}
