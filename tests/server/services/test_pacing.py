"""Fair turns on the event loop, and back-pressure on callers that exceed their rate."""

import asyncio
from contextlib import ExitStack

import grpc
import pytest
from foedus.errors import RateLimited
from foedus.privacy.pki.identity import Identity
from foedus.protos.messages import Heartbeat
from foedus.protos.v1 import operations_pb2
from foedus.protos.wire import site_message_to_pb
from foedus.server.config import Limits
from foedus.server.services import access
from foedus.server.services.access import AccessControl, Caller
from foedus.server.services.scheduler import FairScheduler
from foedus.server.services.site_messages import SessionHandler
from grpc_health.v1 import health_pb2, health_pb2_grpc
from held_sync import until
from loopback import loopback, typed

SITE = Caller(Identity("hearts", "site", "a"), "key", float("inf"), "")


async def take_turns(scheduler, callers, served):
    async def take(caller):
        await scheduler.wait_turn(caller)
        served.append(caller)

    return [asyncio.create_task(take(caller)) for caller in callers]


async def test_idle_scheduler_does_not_yield():
    with pytest.raises(StopIteration):
        FairScheduler().wait_turn("a").send(None)


async def test_one_request_proceeds_per_pass_of_the_loop():
    served = []
    await take_turns(FairScheduler(), map(str, range(1000)), served)
    while len(served) < 1000:
        before = len(served)
        await asyncio.sleep(0)
        assert len(served) - before <= 1
    assert served == list(map(str, range(1000)))


async def test_caller_with_many_requests_delays_another_by_one():
    served = []
    await asyncio.gather(*await take_turns(FairScheduler(), ["flood"] * 100 + ["calm"], served))
    assert served.index("calm") == 2  # the first request did not wait


async def test_cancelled_requests_give_up_their_turns():
    scheduler, served = FairScheduler(), []
    tasks = await take_turns(scheduler, "abcde", served)
    await asyncio.sleep(0)
    tasks[1].cancel()
    await asyncio.sleep(0)  # the turn of "c" is granted, but not yet used
    tasks[2].cancel()
    await asyncio.wait(tasks)
    await scheduler.wait_turn("f")
    assert served == ["a", "d", "e"]


@pytest.fixture
def sleeps(monkeypatch):
    async def sleep(seconds):
        recorded.append(seconds)
        await real(0)

    recorded, real = [], asyncio.sleep
    monkeypatch.setattr(asyncio, "sleep", sleep)
    return recorded


async def test_calls_above_the_rate_are_spaced_out_and_then_refused(sleeps):
    control = AccessControl(None, None, "hearts", b"", Limits(), now=lambda: 0.0)
    for _ in range(200 + 100):
        await control.throttle(SITE)
    assert sleeps == pytest.approx([number / 50 for number in range(1, 101)])
    with pytest.raises(RateLimited):
        await control.throttle(SITE)


async def test_only_a_few_refusals_of_a_caller_wait_at_once(sleeps):
    control = AccessControl(None, None, "hearts", b"", Limits())
    for _ in range(2):
        await asyncio.gather(*(control.delay_refusal(SITE) for _ in range(1000)))
    assert sleeps == [access.REFUSAL_SECONDS] * 2 * 32


async def test_session_above_the_rate_is_slowed_and_loses_nothing(tmp_path, monkeypatch):
    handled = []
    monkeypatch.setattr(SessionHandler, "handle", lambda _self, _session, message: handled.append(message.progress))
    async with loopback(tmp_path, limits={"calls_per_second": 200, "burst": 2}) as local:
        site = local.site("a")
        await site.connect()
        for number in range(50):
            site.say(site_message_to_pb(Heartbeat(None, number)))
        await until(lambda: len(handled) == 50)
        assert handled == list(range(50))
        assert not local.fed.sessions.get("a").closing


async def test_excess_calls_queue_at_the_client(tmp_path, monkeypatch):
    refused, release = [], asyncio.Event()

    async def delay_refusal(_self, who):
        refused.append(who.name)
        await release.wait()

    monkeypatch.setattr(AccessControl, "delay_refusal", delay_refusal)
    async with loopback(tmp_path, limits={"open_calls": 1}) as local:
        stub, request = health_pb2_grpc.HealthStub(local.site("a").channel), health_pb2.HealthCheckRequest()
        held = stub.Watch(request)
        await held.read()
        calls = asyncio.gather(*(typed(stub.Check(request)) for _ in range(60)), return_exceptions=True)
        await until(lambda: len(refused) >= access.SPARE_STREAMS)
        await local.operator().Status(operations_pb2.StatusRequest())
        assert len(refused) == access.SPARE_STREAMS
        release.set()
        assert {type(error) for error in await calls} == {RateLimited}
        held.cancel()


async def test_operator_is_served_while_sites_wait_for_their_turns(tmp_path, monkeypatch):
    waiting, release = [], asyncio.Event()

    async def wait_turn(_self, caller):
        waiting.append(caller)
        await release.wait()

    monkeypatch.setattr(FairScheduler, "wait_turn", wait_turn)
    async with loopback(tmp_path) as local:
        connecting = asyncio.gather(*(local.site(name).connect() for name in "abc"))
        await until(lambda: len(set(waiting)) == 3)
        assert (await local.operator().Status(operations_pb2.StatusRequest())).sites_connected == 0
        release.set()
        await connecting


@pytest.mark.slow
async def test_calls_that_arrive_during_a_stall_are_not_dropped(tmp_path):
    async with loopback(tmp_path) as local:
        with ExitStack() as stack:
            members = [local.member("site", f"s{number}") for number in range(25)]
            stubs = [health_pb2_grpc.HealthStub(stack.enter_context(one.blocking_channel())) for one in members]
            request = health_pb2.HealthCheckRequest()
            await asyncio.to_thread(lambda: [stub.Check(request) for stub in stubs])
            calls = [stub.Check.future(request) for stub in stubs for _ in range(90)]  # the event loop does not run
            assert await asyncio.to_thread(lambda: {call.code() for call in calls}) == {grpc.StatusCode.OK}
