"""The receivers of a homomorphic run's key, whatever the server says about the members."""

from dataclasses import replace

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from foedus import __version__
from foedus.core.clock import SystemClock
from foedus.errors import ConfigError
from foedus.extensions.homomorphic.submitter import create_run_key, share_run_key
from foedus.plan import Cohort
from foedus.privacy.pki.certificates import key_sha256, read_identity
from foedus.privacy.secagg.crypto.roster import create_roster
from foedus.privacy.submitters.members import MemberRoster, Role, RosterMember, create_member_roster
from foedus.privacy.submitters.roster import create_submitter_roster
from foedus.privacy.submitters.sealed_keys import open_key
from foedus.protos.v1 import operations_pb2
from foedus.server.api.credentials import OperatorHome
from foedus.server.api.messages import MemberDetails
from foedus.server.api.signing import has_run_key
from foedus.server.commands.init import initialise
from foedus.server.commands.roster_signing import draft, sign_members
from made_results import make

ROLES = {"a": Role.SITE, "b": Role.SITE, "c": Role.SITE, "host": Role.HOST, "worker": Role.SPLIT_WORKER}
KEYS = {name: Ed25519PrivateKey.generate() for name in (*ROLES, "unlisted")}
PUBLIC = {name: key.public_key().public_bytes_raw() for name, key in KEYS.items()}
OPERATOR, RUN = Ed25519PrivateKey.generate(), "0123456789ab"


class Server:
    """Reports every member as an active site with data, as a real server does before they connect."""

    def __init__(self, home):
        self.home = home
        self.sites = {
            name: make(MemberDetails, name=name, role="site", state="active", signing_key_hex=key.hex())
            for name, key in PUBLIC.items()
        }
        self.roster = self.sign(2)

    def sign(self, version, *, has_members=True):
        identity = read_identity(self.home.read_certificate())
        roster = create_roster(OPERATOR, identity.federation, version, tuple(PUBLIC[name] for name in ROLES))
        keys = {identity.name: key_sha256(self.home.read_key())}
        submitters = create_submitter_roster(OPERATOR, identity.federation, version, keys, has_members=has_members)
        reply = operations_pb2.Roster(
            signed=roster.to_bytes(), submitters=submitters.to_bytes(), server_signing_key=bytes(32)
        )
        if has_members:
            members = [RosterMember(name, PUBLIC[name], role) for name, role in ROLES.items()]
            reply.members = create_member_roster(OPERATOR, roster, members).to_bytes()
        return reply

    async def Status(self, request):  # noqa: N802
        return operations_pb2.StatusReply(version=__version__)

    async def ShowRoster(self, request):  # noqa: N802
        return self.roster

    async def ListSites(self, request):  # noqa: N802
        return list(self.sites.values())

    async def submit(self, run=RUN, **cohort):
        return await create_run_key(self.home, self, run, Cohort(**cohort))


@pytest.fixture
def server(tmp_path):
    pytest.importorskip("tenseal")
    made = initialise(tmp_path / "server", federation="hearts", address="localhost:1", listen=None, clock=SystemClock())
    home = OperatorHome(made.operator)
    home.pinned_roster_key.write_text(OPERATOR.public_key().public_bytes_raw().hex())
    return Server(home)


def list_holders(*chain):
    return [name for name, key in KEYS.items() if open_key(chain, RUN, key) is not None]


@pytest.mark.parametrize(
    ("cohort", "holders"), [({}, "abc"), ({"exclude": ("b",)}, "ac"), ({"sites": ("b", "c", "unlisted")}, "bc")]
)
async def test_only_the_plans_sites_with_data_can_open_the_key(server, cohort, holders):
    assert list_holders(await server.submit(**cohort)) == list(holders)


async def test_an_amendment_seals_the_key_to_the_added_site_alone(server):
    first = await server.submit(sites=("a",))
    assert list_holders(first, await share_run_key(server.home, server, RUN, ["c"])) == ["a", "c"]
    with pytest.raises(ConfigError, match='worker has the role "split-worker"'):
        await share_run_key(server.home, server, RUN, ["worker"])


@pytest.mark.parametrize("other", ["c", "host", "worker"])
async def test_the_server_cannot_relabel_a_key(server, other):
    server.sites["a"] = replace(server.sites["a"], signing_key_hex=PUBLIC[other].hex())
    with pytest.raises(ConfigError, match=f"presents the key of {other} as that of 'a'"):
        await server.submit(sites=("a", "b"))
    assert not has_run_key(server.home, RUN)


async def test_a_host_that_now_has_data_is_reported_before_the_run_starts(server):
    server.sites["host"] = replace(server.sites["host"], connected=True)
    with pytest.raises(ConfigError, match='host has the role "host"') as caught:
        await server.submit()
    assert "--role host=site" in caught.value.hint
    assert list_holders(await server.submit(exclude=("host",))) == ["a", "b", "c"]


async def test_the_server_cannot_withhold_or_replace_the_names(server):
    signed = MemberRoster.from_bytes(server.roster.members)
    edited = replace(signed, members=tuple(replace(one, role=Role.SITE) for one in signed.members))
    for members in (b"", edited.to_bytes(), server.sign(1).members):
        server.roster.members = members
        with pytest.raises(ConfigError, match="does not show the names and roles"):
            await server.submit()
    server.roster.submitters = server.sign(1, has_members=False).submitters
    with pytest.raises(ConfigError, match="submitters was not signed with roster 2"):
        await server.submit()


async def test_the_server_cannot_return_to_an_earlier_roster(server):
    await server.submit()
    server.roster = server.sign(1, has_members=False)
    with pytest.raises(ConfigError, match="has seen roster 2") as caught:
        await server.submit("ba9876543210")
    assert "--version 3" in caught.value.hint


async def test_a_later_roster_cannot_drop_the_names(server):
    await server.submit()
    server.roster = server.sign(3, has_members=False)
    with pytest.raises(ConfigError, match="does not name its members"):
        await server.submit("ba9876543210")


async def test_the_server_cannot_have_a_roster_signed_without_the_names(server):
    await server.submit()
    server.roster.members = b""
    drawn = await draft(server, server.home, OPERATOR.public_key().public_bytes_raw())
    roles = {member.name: member.role for member in sign_members(drawn, OPERATOR).members}
    assert roles == ROLES | {"unlisted": Role.SITE}  # from the operator's own copy


async def test_a_roster_without_names_is_refused(server):
    server.roster = server.sign(1, has_members=False)
    with pytest.raises(ConfigError, match="does not name its members"):
        await server.submit()
