"""The committee in ``roster sign`` and ``roster show``, against a real server."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace

import pytest
from click.testing import CliRunner
from foedus.cli import root
from foedus.errors import ConfigError, ProtocolError, RunStateError
from foedus.privacy.committee.limits import TRUST_MODEL
from foedus.privacy.committee.roster import create_committee_roster
from foedus.privacy.peers.records import PeerRecord
from foedus.privacy.secagg.crypto.keys import public_key
from foedus.privacy.secagg.crypto.roster import create_roster
from foedus.protos.v1 import operations_pb2
from foedus.server.commands.roster_signing import make_roster_key, read_roster_key
from foedus.server.secagg_state.identity import ServerIdentity
from loopback import loopback


class Operator:
    """Runs ``foedus roster`` in this process."""

    def __init__(self, local, sites):
        self.local, self.file = local, local.folder / "roster.key"
        make_roster_key(self.file)
        self.key = read_roster_key(self.file)
        self.add(sites)

    def add(self, sites):
        for name in sites:
            key = name.encode() * 32
            self.local.fed.registry.add(name, "site", key_sha256=name, expires=float("inf"), signing_key=key)

    async def run(self, *words):
        options = ("--file", str(self.file), "--operator", str(self.local.home.operator))
        return await asyncio.to_thread(CliRunner().invoke, root, ["roster", *words, *options], catch_exceptions=False)

    async def json(self, *words):
        return json.loads((await self.run(*words, "--json")).stdout)["data"]

    async def sign(self, *words):
        await self.run("sign", "--yes", *words)
        committee = self.local.fed.rosters.latest_committee()
        return " ".join(committee.names) if committee else ""


async def test_a_roster_without_committee_gets_one_from_one_signing(tmp_path):
    async with loopback(tmp_path) as local:
        operator, rosters = Operator(local, "abc"), local.fed.rosters
        rosters.publish(create_roster(operator.key, "hearts", 1, (b"a" * 32, b"b" * 32, b"c" * 32)).to_bytes())
        assert "no committee" in (await operator.run("show")).stdout
        review = (await operator.run("sign", "--yes")).stderr
        assert 'only for plans with protection "committee"' in review
        assert "The server is a candidate" in review
        assert TRUST_MODEL in (await operator.run("show")).stdout
        assert local.fed.identity.record.id.hex() in review
        committee = rosters.latest_committee()
        committee.verify(operator.key.public_key().public_bytes_raw(), rosters.roster(2))
        assert committee.index_of(local.fed.identity.record) == 3
        again = await operator.json("sign", "--yes")
        assert (again["version"], again["signed"]) == (2, False)

        operator.add("de")
        signed = await operator.json("sign", "--yes")
        assert [(row["name"], row["role"], row["change"]) for row in signed["committee"][2:]] == [
            ("c", "member", ""), ("d", "member", "new"), ("e", "substitute", "new"), ("@server", "", "gone")
        ]  # fmt: skip
        await local.operator().ChangeSite(operations_pb2.ChangeSiteRequest(name="b", action="revoke"))
        assert "b cannot serve: run 'foedus roster sign'" in (await operator.run("show")).stdout
        assert await operator.sign() == "a c d e"
        assert (await operator.json("show"))["committee_signed_by_you"]
        assert await operator.sign("--no-committee") == await operator.sign() == ""
        assert await operator.sign("--substitute", "@server", "--version", "9") == "a c d e @server"
        with pytest.raises(ConfigError, match="'b' cannot serve"):
            await operator.sign("--member", "b")


async def test_signing_states_whom_the_committee_trusts(tmp_path):
    async with loopback(tmp_path) as local:
        operator = Operator(local, "abcd")
        proposed = (await operator.run("sign", "--yes")).stderr
        shown = (await operator.run("show")).stdout
        chosen = (await operator.run("sign", "--yes", *(f"--member={name}" for name in "dcba"))).stderr
        assert all(TRUST_MODEL in text for text in (proposed, shown, chosen))
        assert ["Without a substitute" in text for text in (proposed, shown, chosen)] == [False, True, True]


async def test_two_sites_get_an_explanation(tmp_path):
    async with loopback(tmp_path) as local:
        operator = Operator(local, "ab")
        for _ in range(2):
            assert "it needs four sites, or three and the server" in (await operator.run("sign", "--yes")).stderr
        assert (local.fed.rosters.latest().version, local.fed.rosters.latest_committee()) == (1, None)


@pytest.mark.adversarial
@pytest.mark.parametrize(("keeps_copy", "expected"), [(True, ""), (False, "a b c @server")])
async def test_the_server_cannot_undo_a_choice_by_withholding_it(tmp_path, monkeypatch, keeps_copy, expected):
    async with loopback(tmp_path) as local:
        operator, real = Operator(local, "abc"), local.fed.rosters.committee
        await operator.sign("--no-committee")
        if not keeps_copy:
            (tmp_path / "roster.key.committee").unlink()
        monkeypatch.setattr(local.fed.rosters, "committee", lambda version: real(version) if version > 1 else None)
        assert await operator.sign() == expected


@pytest.mark.adversarial
async def test_a_committee_that_the_server_signed_is_ignored(tmp_path, monkeypatch):
    async with loopback(tmp_path) as local:
        operator, rosters = Operator(local, "abcd"), local.fed.rosters
        await operator.sign()
        (tmp_path / "roster.key.committee").unlink()
        *sites, last = rosters.latest_committee().candidates
        server = replace(last, name="@server", signing_key=local.fed.identity.record.signing_key)
        forged, real = (
            create_committee_roster(local.fed.identity.signer, rosters.latest(), (server, *sites)),
            rosters.committee,
        )
        monkeypatch.setattr(rosters, "committee", lambda version: forged if version == 1 else real(version))
        assert "committee, NOT signed by your key" in (await operator.run("show")).stdout
        assert await operator.sign() == "a b c d"


async def test_the_server_stores_one_matching_committee_per_roster(tmp_path):
    async with loopback(tmp_path) as local:
        operator, rosters = Operator(local, "abcd"), local.fed.rosters
        await operator.sign()
        first, committee = rosters.latest(), rosters.latest_committee()
        second = create_roster(operator.key, "hearts", 2, first.public_keys)
        renamed = (replace(committee.candidates[0], name="x"), *committee.candidates[1:])
        assert rosters.publish(first.to_bytes(), committee.to_bytes()) == first
        for roster, other, error in (
            (first, create_committee_roster(operator.key, first, committee.candidates[::-1]), RunStateError),
            (second, committee, ProtocolError),
            (second, create_committee_roster(operator.key, second, renamed), RunStateError),
        ):
            with pytest.raises(error):
                rosters.publish(roster.to_bytes(), other.to_bytes())
        assert rosters.latest_committee() == committee
        rosters.publish(second.to_bytes())
        assert rosters.latest_committee() is None


async def test_the_servers_keys_survive_a_restart(
    tmp_path,
):
    async with loopback(tmp_path / "one") as local, loopback(tmp_path / "two") as other:
        record = PeerRecord.from_bytes(local.fed.identity.record.to_bytes())
        record.require_signed("hearts")
        restarted = ServerIdentity(local.home, "hearts")
        assert restarted.record == record
        assert public_key(restarted.private_key(record.exchange_key)) == record.exchange_key
        assert other.fed.identity.record.signing_key != record.signing_key


async def test_a_lost_seat_goes_to_a_site_before_the_server(tmp_path):
    async with loopback(tmp_path) as local:
        operator = Operator(local, "abcd")
        with pytest.raises(ConfigError, match="signed no committee"):
            await operator.sign("--replace=d")
        await operator.sign()
        operator.add("e")
        assert await operator.sign("--replace=d") == "a b c e"
        assert await operator.sign("--replace=d", "--replace=e") == "a b c @server"
        assert await operator.sign() == "a b c @server d e"
        for options, text in (
            (["--replace=x"], "not an active site"),
            (["--replace=c", "--replace=d", "--replace=e"], "only 3 would remain"),
            (["--replace=a", "--member=e"], "cannot be combined"),
        ):
            with pytest.raises(ConfigError, match=text):
                await operator.sign(*options)
        assert await operator.sign("--reset-committee") == "a b c d e"
