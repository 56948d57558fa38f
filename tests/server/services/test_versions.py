"""One minor version per federation: whom the server refuses, whom it names, and that no claim weakens a run."""

import time

import pytest
from foedus import __version__
from foedus.client_sdk.training.algorithm.features import list_features
from foedus.core.clock import ManualClock
from foedus.errors import ProtocolError, UpgradeRequired
from foedus.plan import Cohort, Plan
from foedus.privacy.pki import anonymous, certificates
from foedus.protos.messages import Phase, StudyReview, TaskCode, Work
from foedus.protos.objections import hash_review
from foedus.protos.v1 import enrolment_pb2, enrolment_pb2_grpc, operations_pb2_grpc, session_pb2
from foedus.protos.v1 import operations_pb2 as pb
from foedus.protos.wire import site_message_to_pb
from foedus.server.api import stub as stubs
from foedus.server.rounds.assignments import list_outstanding
from foedus.server.services import results
from histories import store_run
from loopback import TASK, Credentials, RawSite, loopback, plan, toy_model, typed, until, update_bytes

MAJOR, MINOR = map(int, __version__.split(".")[:2])
EARLIER, LATER, PATCHED = f"{MAJOR}.{MINOR - 1}.0", f"{MAJOR}.{MINOR + 1}.0", f"{MAJOR}.{MINOR}.99"
SITE_MUST_UPGRADE = f"runs foedus {EARLIER} and the server runs {__version__}, so the site must upgrade"


async def refuse(site, version=EARLIER):
    with pytest.raises(UpgradeRequired) as refusal:
        await site.connect(version=version)
    return str(refusal.value)


async def find_listed(local, name):
    return next(one for one in await local.operator().ListSites(pb.ListSitesRequest()) if one.name == name)


async def find_reason(local, run):
    return (await local.show(run)).reason


@pytest.mark.parametrize(
    ("version", "told", "listed"),
    [
        (EARLIER, f"this site must upgrade to {MAJOR}.{MINOR}", f"anna must upgrade to {MAJOR}.{MINOR}"),
        (LATER, f"the server must upgrade to {MAJOR}.{MINOR + 1}", f"the server must upgrade to {MAJOR}.{MINOR + 1}"),
        (f"{MAJOR + 1}.{MINOR}.0", "the server must upgrade", "the server must upgrade"),
    ],
)
async def test_the_site_and_the_site_list_say_who_must_upgrade(tmp_path, version, told, listed):
    async with loopback(tmp_path) as local:
        site = local.site("anna")
        assert told in await refuse(site, version)
        refused = await find_listed(local, "anna")
        assert (refused.connected, refused.version) == (False, version)
        assert listed in refused.must_upgrade
        await site.connect(version=PATCHED)
        admitted = await find_listed(local, "anna")
        assert (admitted.connected, admitted.version, admitted.must_upgrade) == (True, PATCHED, "")
        site.say(None)
        await until(lambda: not local.fed.sessions.get("anna"))
        assert not (await find_listed(local, "anna")).must_upgrade


async def test_nothing_else_in_a_refused_hello_is_read(tmp_path):
    async with loopback(tmp_path) as local:
        site, copy = local.site("anna"), local.site("bert")
        site.dial()
        hello = session_pb2.Hello(version=EARLIER, tasks=[{"name": "../x"}], without_data=True)
        site.say(session_pb2.SiteMessage(hello=hello))
        with pytest.raises(UpgradeRequired):
            await site.hear()
        assert not local.fed.registry.hosts()

        await copy.connect()
        await refuse(RawSite("bert", copy.channel))
        connected = await find_listed(local, "bert")
        assert (connected.connected, connected.version, connected.must_upgrade) == (True, __version__, "")


async def test_text_that_is_no_version_is_shortened(tmp_path):
    async with loopback(tmp_path) as local:
        assert "an unknown version" in await refuse(local.site("anna"), "\x1b[2J" + "9" * 10_000)
        listed = await find_listed(local, "anna")
        assert listed.version.isprintable()
        assert len(listed.version + listed.must_upgrade) < 300


async def test_a_refused_site_enrols_and_renews_its_certificate(tmp_path):
    async with loopback(tmp_path) as local:
        request = pb.InviteRequest(name="anna", role="site", lifetime_seconds=3600, approved=True)
        secret = local.invitation((await local.operator().Invite(request)).invitation).secret
        key = certificates.new_key_pem()
        stranger = Credentials(local.address, local.authority, *anonymous.anonymous_certificate(time.time()))
        joined = await RawSite("anna", local.open(stranger)).join(secret, key)
        for _ in range(2):
            credentials = Credentials(local.address, local.authority, key, joined.certificate_pem.encode())
            site = RawSite("anna", local.open(credentials))
            await refuse(site)
            stub = enrolment_pb2_grpc.EnrolmentStub(site.channel)
            assert (await stub.Locate(enrolment_pb2.LocateRequest())).version == __version__
            renewal = enrolment_pb2.RenewRequest(request_pem=certificates.new_request(key, "anna").decode())
            joined = await stub.Renew(renewal)
            assert joined.certificate_pem.encode() != credentials.certificate_pem


@pytest.mark.parametrize("minimum", [1, 2])
async def test_a_run_names_the_site_until_it_has_upgraded(tmp_path, minimum):
    """With a minimum of 1, the run could start and waits for the site to reconnect."""
    async with loopback(tmp_path) as local:
        anna, bert = local.site("anna"), local.site("bert")
        await anna.connect(version=PATCHED)
        run = await local.submit(plan(cohort=Cohort(minimum=minimum, reconnect_seconds=600)))
        await until(lambda: "bert" in local.fed.runs.find(run).reason)
        assert "upgrade" not in await find_reason(local, run)
        await refuse(bert)
        reason = await find_reason(local, run)
        assert reason.count(f"bert (the site {SITE_MUST_UPGRADE}") == 1
        assert local.fed.rounds.last(run) is None
        await bert.connect()
        for site in (anna, bert):
            await site.upload(await site.hear("assignment"), update_bytes(1.0))
        assert (await local.ended(run)).state == "finished"


async def test_an_open_round_names_the_site_and_goes_on_without_it(tmp_path):
    async with loopback(tmp_path, ManualClock(time.time())) as local:
        anna, bert = local.site("anna"), local.site("bert")
        await anna.connect()
        await bert.connect()
        run = await local.submit()
        await anna.upload(await anna.hear("assignment"), update_bytes(1.0))
        bert.say(None)
        await until(lambda: not local.fed.sessions.get("bert"))
        await refuse(bert)
        assert f"waiting for bert (the site {SITE_MUST_UPGRADE}" in await find_reason(local, run)
        local.let_pass(61, Work(run, 1, Phase.TRAIN))
        assert (await local.ended(run)).state == "finished"


async def test_a_dry_run_names_the_site(tmp_path):
    async with loopback(tmp_path) as local:
        await local.site("anna").connect()
        await refuse(local.site("bert"))
        request = pb.ReviewRunRequest(plan_json=plan().model_dump_json(), layout_json=toy_model().layout.to_json())
        verdict = await local.operator().ReviewRun(request)
        assert verdict.state == "blocked"
        assert f"bert (the site {SITE_MUST_UPGRADE}" in verdict.reason
        assert SITE_MUST_UPGRADE in verdict.sites[1].absence


@pytest.mark.parametrize(("version", "who"), [("", "this client"), (EARLIER, "this client"), (LATER, "the server")])
async def test_a_client_of_another_version_can_neither_submit_nor_change_a_plan(tmp_path, monkeypatch, version, who):
    async with loopback(tmp_path) as local:
        monkeypatch.setattr(stubs, "__version__", PATCHED)
        stub, run = local.operator(), await local.submit()
        before = local.fed.runs.find(run).plan_json
        monkeypatch.setattr(stubs, "__version__", version)
        for call in (
            local.submit(),
            stub.ReviewRun(pb.ReviewRunRequest(plan_json=before)),
            stub.SubmitQuery(pb.SubmitQueryRequest(query_json="{}")),
            stub.ExtendRun(pb.ExtendRunRequest(run=run, rounds=1)),
            stub.AmendRun(pb.AmendRunRequest(run=run, quorum=2)),
            stub.ListRuns(pb.ListRunsRequest()),
        ):
            with pytest.raises(UpgradeRequired, match=f"{who} must upgrade"):
                await typed(call)
        assert [one.plan_json for one in local.fed.runs.all()] == [before]


async def test_a_client_that_states_no_version_is_refused_rather_than_shown_no_runs(tmp_path):
    async with loopback(tmp_path) as local:
        stub = operations_pb2_grpc.OperationsStub(local.operator().channel)
        assert (await stub.Status(pb.StatusRequest())).version == __version__
        with pytest.raises(UpgradeRequired, match="this client must upgrade"):
            await typed(stub.ListRuns(pb.ListRunsRequest()).read())


@pytest.mark.parametrize(
    ("name", "value", "error", "words"),
    [
        ("__version__", "", UpgradeRequired, "the server must upgrade"),
        ("to_json", lambda _: b'[{"id": 1}]', ProtocolError, "reply is invalid"),
        ("to_json", lambda _: b"[" * 100_000, ProtocolError, "reply is invalid"),
    ],
)
async def test_a_client_refuses_a_reply_that_it_cannot_read(tmp_path, monkeypatch, name, value, error, words):
    async with loopback(tmp_path) as local:
        monkeypatch.setattr(results, name, value)
        with pytest.raises(error, match=words):
            await local.operator().ListRuns(pb.ListRunsRequest())


async def test_a_result_is_joined_from_its_parts(tmp_path, monkeypatch):
    async with loopback(tmp_path) as local:
        run = store_run(local, 2, ["anna", "bert"])
        whole = await local.show(run)
        monkeypatch.setattr(results, "PART_BYTES", 97)
        assert await local.show(run) == whole


async def test_no_claim_of_a_site_changes_the_plan(tmp_path):
    keys = {"aggregator": {"name": "robust"}, "privacy": {"tune": "auto", "target_epsilon": 8}}
    wanted, plans = Plan.model_validate({"name": "toy", "task": TASK, **keys}), []
    async with loopback(tmp_path) as local:
        *others, eve = map(local.site, ("anna", "bert", "cleo", "dora", "eve"))
        for site in others:
            await site.connect(features=list_features())

        async def store_plan():
            run = await local.submit(wanted)
            plans.append(local.fed.runs.find(run).stated_plan)
            await local.server.runs.stop(run)

        await store_plan()  # while eve is offline
        await refuse(eve, "0.3.0")
        await store_plan()
        for features in (frozenset(), list_features()):
            await eve.connect(features=features)
            await store_plan()
            eve.say(None)
            await until(lambda: not local.fed.sessions.get("eve"))
    assert plans == plans[:1] * 4
    assert plans[0].aggregator.name == "agreement"
    assert plans[0].aggregator.parameters == {"rounds": plans[0].rounds}


async def test_a_site_without_features_is_reviewed_and_checked_like_any_other(tmp_path):
    async with loopback(tmp_path) as local:
        sites = [local.site("anna"), local.site("eve")]
        for site, features in zip(sites, (list_features(), frozenset()), strict=True):
            site.reviews = False
            await site.connect(features=features)
        run = await local.submit(plan(cohort={"same_code": True}))
        for site, code in zip(sites, ("ab" * 32, "cd" * 32), strict=True):
            asked = await site.hear("study_proposal")
            assert asked.asks_review
            assert not list(list_outstanding(local.fed, site.name))
            review = StudyReview(run, hash_review(asked.request_json, asked.num_sites), code=TaskCode(code))
            site.say(site_message_to_pb(review))
        ended = await local.ended(run)
        assert (ended.state, len(ended.rounds)) == ("failed", 0)
        assert "cohort.same_code is set, but the task's code is" in ended.reason
