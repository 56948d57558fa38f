"""Operators' roles and the actors in the audit log. ``tests/adversarial/test_access.py`` covers every method."""

import asyncio
import json
import time

import grpc
import numpy as np
import pytest
from click.testing import CliRunner
from foedus.cli import root
from foedus.core.clock import SystemClock
from foedus.errors import AccessDenied, ConfigError, NotApproved, RunStateError, TokenRefused
from foedus.extensions.analytics.query import Query
from foedus.extensions.no_code.submission import find_same_query
from foedus.models.frozen_base import Manifest
from foedus.models.layout import Role, infer_layout
from foedus.models.modelfile import Model, partial_header, write_model
from foedus.privacy.pki import certificates
from foedus.privacy.pki.anonymous import anonymous_certificate
from foedus.protos.v1 import enrolment_pb2, enrolment_pb2_grpc
from foedus.protos.v1 import operations_pb2 as pb
from foedus.server.api import operator
from foedus.server.commands.init import reissue_operator
from foedus.server.storage.audit_log import verify_audit_log
from loopback import Credentials, RawSite, loopback, plan, toy_model, typed, update_bytes
from stub_calls import amend

QUERY = {"name": "ages", "questions": [{"kind": "mean", "column": "age", "low": 0, "high": 100}]}


async def invoke(home, *words):
    environment = {"FOEDUS_OPERATOR": str(home)}
    return await asyncio.to_thread(CliRunner().invoke, root, list(map(str, words)), env=environment)


async def read_json(home, *words):
    result = await invoke(home, *words, "--json")
    assert result.exit_code == 0, (result.output, result.exception)
    return json.loads(result.stdout)["data"]


def change(stub, name, action, role=""):
    return typed(stub.ChangeSite(pb.ChangeSiteRequest(name=name, action=action, role="operator", operator_role=role)))


async def join(local, invitation, key=None):
    stranger = Credentials(local.address, local.authority, *anonymous_certificate(time.time()))
    return await RawSite("operator", local.open(stranger)).join(local.invitation(invitation).secret, key)


async def test_a_researcher_controls_only_own_runs_and_every_entry_names_its_actor(tmp_path):
    async with loopback(tmp_path) as local:
        stub, site = local.enrol("ada", "researcher"), local.site("north")
        local.enrol("bob", "researcher"), local.enrol("vera", "viewer")
        ada, bob, vera = tmp_path / "ada", tmp_path / "bob", tmp_path / "vera"
        await site.connect()
        run = await local.submit(plan(cohort={"count": 1}), stub=stub)
        assignment = await site.hear("assignment")
        with pytest.raises(AccessDenied, match=r"submitted by ada.*needs the role administrator"):
            await typed(amend(local.enrol("eve", "researcher"), run[:6], quorum=1))
        for home, needed in ((bob, "administrator"), (vera, "researcher or administrator")):
            for words in (("pause", run), ("fetch", run, "initial", tmp_path / "model")):
                refused = await invoke(home, "run", *words)
                assert f"needs the role {needed}" in f"{refused.output}{refused.exception}"
        assert not (tmp_path / "model").exists()
        await read_json(ada, "run", "pause", run)
        await read_json(ada, "run", "resume", run[:6])
        await site.upload(assignment, update_bytes(1))
        assert (await local.ended(run)).state == "finished"
        await read_json(ada, "run", "fetch", run, "last", tmp_path / "model")
        assert (await read_json(vera, "run", "ls"))[0]["submitter"] == "ada"
        assert "submitted by ada" in (await invoke(vera, "run", "show", run)).output
        await invoke(vera, "run", "report", run, tmp_path / "report.html")
        assert " by ada." in (tmp_path / "report.html").read_text()
        await read_json(ada, "run", "extend", run, "--rounds", 1)
        await site.hear("assignment")
        await read_json(ada, "run", "amend", run, "--deadline-seconds", 99)
        await read_json(ada, "run", "stop", run, "--yes")
        await read_json(ada, "run", "delete", run, "--yes")
        await stub.SubmitQuery(pb.SubmitQueryRequest(query_json=json.dumps(QUERY)))
        assert (await read_json(vera, "analytics", "ls"))[0]["submitter"] == "ada"

        entries = await read_json(vera, "server", "audit-log", "--with-rounds")
        assert (entries[0]["name"], entries[0]["actor"]) == ("operator_added", "local")
        caused = [(one["name"], one["actor"]) for one in entries[1:] if one["actor"] != "server"]
        assert caused == [
            ("run_created", "operator:ada"),
            ("run_paused", "operator:ada"),
            ("run_running", "operator:ada"),
            ("work_accepted", "site:north"),
            *((f"run_{name}", "operator:ada") for name in ("extended", "amended", "stopped", "deleted")),
            ("query_created", "operator:ada"),
        ]
        assert {"round_opened", "round_committed", "run_finished"} <= {one["name"] for one in entries}
        assert verify_audit_log(local.fed.runs.store)[0] >= len(entries)


async def test_only_an_administrator_ends_an_administrators_pause(tmp_path):
    async with loopback(tmp_path) as local:
        stub, ada = local.enrol("ada", "researcher"), tmp_path / "ada"
        await (site := local.site("north")).connect()
        run = await local.submit(plan(cohort={"count": 1}), stub=stub)
        await site.hear("assignment")
        await read_json(local.home.operator, "run", "pause", run)
        await read_json(ada, "run", "amend", run, "--deadline-seconds", 99)
        with pytest.raises(RunStateError, match="already paused"):
            await typed(stub.ChangeRun(pb.ChangeRunRequest(run=run, action="pause")))
        refused = await invoke(ada, "run", "resume", run)
        assert "needs the role administrator" in f"{refused.output}{refused.exception}"
        assert (await read_json(local.home.operator, "run", "resume", run))["state"] == "running"


async def test_the_role_comes_from_the_invitation_and_survives_renewal(tmp_path):
    async with loopback(tmp_path) as local:
        first, key = local.home.operator, certificates.new_key_pem()
        for name, options in (("root", ["--role", "administrator"]), ("ada", ["--role", "researcher"])):
            invitation = (await read_json(first, "server", "invite", name, "--approved", *options))["invitation"]
            certificate = (await join(local, invitation, key)).certificate_pem.encode()
        roles = {one["name"]: one["operator_role"] for one in await read_json(first, "server", "sites", "ls")}
        assert roles == {"ada": "researcher", "operator": "administrator", "root": "administrator"}
        assert (await read_json(first, "server", "sites", "role", "ada", "viewer"))["operator_role"] == "viewer"
        await join(local, invitation, key)
        channel = local.open(Credentials(local.address, local.authority, key, certificate))
        request = enrolment_pb2.RenewRequest(request_pem=certificates.new_request(key, "operator").decode())
        renewed = await enrolment_pb2_grpc.EnrolmentStub(channel).Renew(request)
        assert certificates.read_identity(renewed.certificate_pem.encode()).name == "ada"
        assert local.fed.registry.member("operator", "ada").operator_role == "viewer"
        with pytest.raises(ConfigError, match="not one of administrator, researcher, viewer"):
            await change(local.operator(), "ada", "set_role", "site")
        listed = (await invoke(first, "server", "audit-log")).output
        assert (
            f"operator:operator  operator_invited       approved true; expires {time.gmtime().tm_year}"[:-1] in listed
        )


@pytest.mark.parametrize("action", [("revoke",), ("suspend",), ("set_role", "researcher")])
async def test_administrators_who_remove_each_other_leave_one(tmp_path, action):
    async with loopback(tmp_path) as local:
        first, second = local.operator(), local.enrol("ada", "administrator")
        with pytest.raises(RunStateError, match="themselves"):
            await change(second, "ada", *action)
        calls = change(first, "ada", *action), change(second, "operator", *action)
        results = await asyncio.gather(*calls, return_exceptions=True)
        assert sum(isinstance(result, AccessDenied | NotApproved) for result in results) == 1
        members = [(one.state, one.operator_role) for one in local.fed.registry.members()]
        assert members.count(("active", "administrator")) == 1


async def test_a_removed_administrator_cannot_return_by_invitation(tmp_path):
    async with loopback(tmp_path) as local:
        eve = local.enrol("eve", "administrator")
        requests = (
            pb.InviteRequest(name="x", role=r, lifetime_seconds=600, approved=True) for r in ("operator", "site")
        )
        spare, site = [(await eve.Invite(request)).invitation for request in requests]
        await change(local.operator(), "eve", "set_role", "researcher")
        with pytest.raises(TokenRefused):
            await join(local, spare)
        assert (await join(local, site)).certificate_pem


async def test_reissued_credentials_are_an_administrators_and_no_old_invitation_replaces_them(tmp_path):
    async with loopback(tmp_path) as local:
        ada = local.enrol("ada", "administrator")
        await change(ada, "operator", "revoke")
        reply = await ada.Invite(pb.InviteRequest(name="operator", role="viewer", lifetime_seconds=600, approved=True))
    reissue_operator(local.home.folder, SystemClock())
    async with loopback(tmp_path) as local:
        with pytest.raises(TokenRefused):
            await join(local, reply.invitation)
        assert (await local.operator().Status(pb.StatusRequest())).operator_role == "administrator"


@pytest.mark.parametrize("role", ["viewer", "researcher"])
async def test_a_demotion_ends_a_fetch_in_progress(tmp_path, role):
    arrays = {"w": np.zeros(8 << 20, np.float32)}  # 32 MiB, more than the connection holds in flight
    async with loopback(tmp_path) as local:
        run = await local.submit(model=Model.of(infer_layout(arrays), arrays))
        stream = local.enrol("eve", "administrator").FetchModel(pb.FetchModelRequest(run=run, which="initial"))

        async def read_rest():
            while await stream.read() is not grpc.aio.EOF:
                pass

        assert (await stream.read()).data
        await change(local.operator(), "eve", "set_role", role)
        with pytest.raises(AccessDenied):
            await typed(read_rest())


@pytest.mark.sqlite
async def test_a_restored_backup_keeps_roles_and_submitters(tmp_path):
    async with loopback(tmp_path) as local:
        run = await local.submit(stub=local.enrol("ada", "researcher"))
    await read_json("", "server", "backup", tmp_path / "backup.tar", local.home.folder)
    restored = await read_json("", "server", "restore", tmp_path / "backup.tar", tmp_path / "new" / "server")
    assert [one["operator_role"] for one in restored["members"]] == ["researcher", "administrator"]
    async with loopback(tmp_path / "new") as local:
        assert local.fed.registry.member("operator", "ada").operator_role == "researcher"
        assert (await local.show(run)).submitter == "ada"


async def test_another_runs_model_cannot_be_named_as_a_tensor(tmp_path):
    async with loopback(tmp_path) as local:
        other = await local.show(await local.submit())
        size = write_model(tmp_path / "toy", toy_model()).path.stat().st_size
        layout = infer_layout({"w": np.zeros(4, np.float32), "x": np.zeros(size, np.uint8)}, {"x": Role.FROZEN})
        (tmp_path / "file").write_bytes(partial_header(Manifest.of(layout, [other.initial_sha256]), ["x"]) + bytes(16))
        with pytest.raises(ConfigError, match="digest of a run's model"):
            await typed(operator.submit(local.enrol("eve", "researcher"), plan(), tmp_path / "file"))


async def test_tabular_statistics_are_not_reused_from_a_query_that_only_has_their_name(tmp_path):
    async with loopback(tmp_path) as local:
        stub = local.enrol("eve", "researcher")
        other = QUERY | {"questions": [QUERY["questions"][0] | {"high": 1}]}
        listed = [await stub.SubmitQuery(pb.SubmitQueryRequest(query_json=json.dumps(one))) for one in (other, QUERY)]
        assert await find_same_query(stub, Query.model_validate(QUERY), listed) == listed[1].id
        assert await find_same_query(stub, Query.model_validate(QUERY), listed[:1]) is None
