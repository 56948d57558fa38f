"""Attestation at a real server, with quotes from swtpm."""

import asyncio
import hashlib
import itertools
import json
import time
from contextlib import asynccontextmanager

import grpc
import pytest
from foedus import __version__
from foedus.client_sdk.config import AttestationEntry, SiteConfig
from foedus.client_sdk.storage.home import SiteHome
from foedus.core.clock import ManualClock
from foedus.core.configuration import validate
from foedus.errors import AttestationFailed, AttestationRequired, ConfigError, ProtocolError, TooFewSites
from foedus.extensions.attestation.site.attester import Attester, Prover
from foedus.extensions.attestation.site.tpm import Tpm
from foedus.extensions.attestation.structures import parse_quote, parse_restricted_key
from foedus.extensions.no_code.plan import TabularPlan
from foedus.extensions.no_code.submission import submit_tabular
from foedus.privacy.attested_code import TOKEN_KEY, CodeDigests
from foedus.protos.messages import Hello, TaskOffer
from foedus.protos.status import CODE_KEY
from foedus.protos.v1 import enrolment_pb2, enrolment_pb2_grpc, operations_pb2, session_pb2_grpc
from foedus.protos.wire import site_message_to_pb
from foedus.server.config import AttestationSettings
from foedus.server.services.permissions import ALLOWED
from loopback import CODE, TASK, RawSite, loopback, plan, typed, update_bytes
from software_tpm import BOOT, RESTRICTED, SoftwareTpm, Vendor, compute_pcrs

OWN_CODE, OTHER = CodeDigests({TASK: CODE}), "cd" * 32
REFERENCE = {"name": "current", "pcrs": compute_pcrs(), "tasks": {TASK: CODE}}
BOTH_ROUTES = pytest.mark.parametrize("route", ["attestation key", "endorsement key"])


class Machine:
    """A TPM with both kinds of certificate."""

    def __init__(self, tpm):
        self.tpm, self.vendor = tpm, Vendor.create()
        self.routes = {
            "attestation key": tpm.provision_attestation_key(self.vendor, "ecc256:ecdsa-sha256:null"),
            "endorsement key": tpm.provision_endorsement_key(self.vendor),
        }


@pytest.fixture(scope="module")
def machine():
    with SoftwareTpm() as tpm:
        yield Machine(tpm)


@pytest.fixture
def serve(tmp_path, machine):
    @asynccontextmanager
    async def serve(clock=None, **changes):
        settings = {"roots": machine.vendor.pem, "references": [REFERENCE], **changes}
        async with loopback(tmp_path, clock, attestation=settings) as local:
            yield local

    return serve


class Site:
    """An enrolled site whose steps a test can take one by one."""

    def __init__(self, local, machine, name="berlin", route="attestation key", credentials=None):
        self.local, self.name = local, name
        self.credentials = credentials or local.member("site", name)
        self.credentials.address = local.address
        self.home, self.entry = SiteHome(local.folder / name), AttestationEntry(**machine.routes[route])
        self.home.create()
        self.home.key.write_bytes(self.credentials.key_pem)
        self.home.certificate.write_bytes(self.credentials.certificate_pem)
        self.home.authority.write_bytes(self.credentials.authority_pem)
        self.channel, self.prover = local.open(self.credentials), Prover(self.home, self.entry, self.home.path)
        self.stub = enrolment_pb2_grpc.EnrolmentStub(self.channel)

    async def begin(self):
        return await typed(self.stub.BeginAttestation(self.prover.identify()))

    async def answer(self, code=OWN_CODE):
        return self.prover.answer(await self.begin(), code)

    async def finish(self, evidence):
        return await typed(self.stub.FinishAttestation(evidence))

    async def attest(self):
        """Attest as the SDK does, and return a site whose calls carry the token."""
        attester = Attester(self.home, self.entry)
        self.local.channels.append(channel := attester.open_channel(self.local.address))
        await attester.attest(channel, OWN_CODE)
        return RawSite(self.name, channel)

    async def call(self, path, token=""):
        """The code of the error with which a call ends, if it carries no valid request."""
        metadata = [(TOKEN_KEY, token)] if token else []

        def blocking():  # the asyncio client can lose the status of a refused stream
            with self.credentials.blocking_channel() as channel:
                try:
                    next(channel.stream_stream(path)(iter([b""]), metadata=metadata), None)
                except grpc.RpcError as error:
                    return dict(error.trailing_metadata()).get(CODE_KEY, error.code().name)
            return ""

        return await asyncio.to_thread(blocking)


async def read_results(local):
    reply = await local.operator().ListSites(operations_pb2.ListSitesRequest())
    return {site.name: (site.attestation, site.attestation_detail) for site in reply if site.role == "site"}


DOWNLOAD, OPEN = "/foedus.v1.Transfer/Download", "/foedus.v1.Session/Open"
ADMITTED = "ProtocolError"  # the handler has seen the empty request


@BOTH_ROUTES
async def test_only_the_attested_process_gets_the_model_and_not_a_copy_of_its_key(serve, machine, route):
    async with serve() as local:
        site = Site(local, machine, route=route)
        attested, copy = await site.attest(), RawSite(site.name, site.channel, site.credentials)
        await attested.connect()
        await local.submit(plan(cohort={"count": 1, "quorum": 1, "minimum": 1, "deadline_seconds": 60}))
        order = await attested.hear("assignment")
        assert hashlib.sha256(await attested.download(order.model_sha256)).hexdigest() == order.model_sha256
        with pytest.raises(AttestationRequired):
            await copy.download(order.model_sha256)
        with pytest.raises(AttestationRequired):
            await copy.upload(order, update_bytes(1.0))
        assert await read_results(local) == {"berlin": ("verified", "current")}


async def test_an_unattested_site_may_only_enrol_and_attest(serve, machine):
    async with serve() as local:
        site = Site(local, machine)
        paths = [path for path, roles in ALLOWED.items() if "site" in roles]
        codes = {path: await site.call(path) for path in paths}
        for path, code in codes.items():
            if path == OPEN:
                assert code == "AttestationFailed"
            else:
                assert (code != "AttestationRequired") == ("Enrolment" in path or "Health" in path), path
        assert await site.call(DOWNLOAD, "00" * 32) == "AttestationRequired"


async def test_a_replayed_quote_is_refused(serve, machine):
    async with serve() as local:
        site = Site(local, machine)
        evidence = await site.answer()
        await site.finish(evidence)
        with pytest.raises(AttestationFailed, match="unknown, used or expired"):
            await site.finish(evidence)
        evidence.challenge = (await site.begin()).id
        with pytest.raises(AttestationFailed, match="another challenge"):
            await site.finish(evidence)


async def test_the_quote_of_another_site_is_refused(serve, machine):
    async with serve() as local:
        site, other = Site(local, machine), Site(local, machine, "paris")
        with pytest.raises(AttestationFailed, match="unknown, used or expired"):
            await site.finish(await other.answer())
        with pytest.raises(AttestationFailed, match="another challenge, federation, site"):
            await site.finish(other.prover.answer(await site.begin(), OWN_CODE))
        token = (await other.finish(await other.answer())).token
        assert [await one.call(DOWNLOAD, token) for one in (site, other)] == ["AttestationRequired", ADMITTED]


async def test_a_quote_for_an_impostor_of_the_server_is_refused(serve, machine):
    async with serve() as local:
        site = Site(local, machine)
        site.home.authority.write_text(Vendor.create().pem)
        with pytest.raises(AttestationFailed, match="another challenge, federation"):
            await site.finish(await site.answer())


async def test_changed_code_is_refused_whatever_the_site_reports(serve, machine):
    async with serve() as local:
        site = Site(local, machine)
        for code, message in (
            (CodeDigests({TASK: OTHER}), "code of task toy is cdcd"),
            (CodeDigests({TASK: CODE, "extra": CODE}), "task extra is not listed"),
            (CodeDigests({TASK: CODE}, OTHER), r"code of \[records\] is cdcd"),
        ):
            with pytest.raises(AttestationFailed, match=message):
                await site.finish(await site.answer(code))
        assert (await read_results(local))["berlin"][0] == "refused"
        evidence = await site.answer(CodeDigests({TASK: OTHER}))
        evidence.tasks[TASK] = CODE
        with pytest.raises(AttestationFailed, match="site or code"):
            await site.finish(evidence)
        token = (await site.finish(await site.answer(CodeDigests({})))).token
        hello = site_message_to_pb(Hello(__version__, (TaskOffer(TASK, OTHER),), time.time()))
        call = session_pb2_grpc.SessionStub(site.channel).Open(iter([hello]), metadata=[(TOKEN_KEY, token)])
        with pytest.raises(AttestationFailed, match="task toy that it has not attested"):
            await typed(call.read())


async def test_another_boot_is_refused_whatever_the_site_reports(serve, machine):
    pcrs = compute_pcrs({**BOOT, 4: "boot loader 2"})
    async with serve(references=[{**REFERENCE, "pcrs": pcrs}]) as local:
        site = Site(local, machine)
        with pytest.raises(AttestationFailed, match=f"(?m)unlike in 'current', PCR 4 is {compute_pcrs()[4][:12]}…$"):
            await site.finish(await site.answer())
        allowed = bytes.fromhex("".join(pcrs.values()))
        evidence = await site.answer()
        evidence.pcr_values = allowed
        with pytest.raises(AttestationFailed, match="differ from those that the TPM has signed"):
            await site.finish(evidence)
        evidence = await site.answer()
        evidence.pcr_values, evidence.quote = allowed, evidence.quote[:-32] + hashlib.sha256(allowed).digest()
        with pytest.raises(AttestationFailed, match="not signed by the certified"):
            await site.finish(evidence)
        machine.tpm.measure({5: "boot loader 2"})  # the allowed value, in a register that nobody checks
        challenge = await site.begin()
        challenge.pcrs[:] = [0, 5, 7]
        with pytest.raises(AttestationFailed, match="requested PCRs"):
            await site.finish(site.prover.answer(challenge, OWN_CODE))


@BOTH_ROUTES
async def test_a_tpm_from_an_unknown_root_gets_no_challenge(serve, machine, route):
    async with serve(roots=Vendor.create().pem) as local:
        with pytest.raises(AttestationFailed, match="trusted root"):
            await Site(local, machine, route=route).begin()


async def test_a_key_that_could_sign_a_forged_quote_gets_no_challenge(serve, machine):
    async with serve() as local:
        site = Site(local, machine, route="endorsement key")
        identity = site.prover.identify()
        challenge = await typed(site.stub.BeginAttestation(identity))
        assert challenge.credential
        assert not challenge.nonce
        attributes = RESTRICTED.replace("restricted|", "")
        machine.tpm.run("createprimary", "-G", "ecc256:ecdsa-sha256:null", "-a", attributes, "-o", "open.pub")
        machine.tpm.run("flushcontext", "-t")
        identity.public_area = (machine.tpm.folder / "open.pub").read_bytes()
        with pytest.raises(AttestationFailed, match="it lacks restricted"):
            await typed(site.stub.BeginAttestation(identity))


async def test_a_token_opens_one_session_and_ends_with_the_server(serve, machine):
    async with serve() as local:
        site = Site(local, machine)
        token = (await site.finish(await site.answer())).token
        assert [await site.call(OPEN, token) for _ in range(2)] == [ADMITTED, "AttestationRequired"]
        assert await site.call(DOWNLOAD, token) == ADMITTED
    async with serve() as local:
        site = Site(local, machine, credentials=site.credentials)
        assert await site.call(DOWNLOAD, token) == "AttestationRequired"
        assert await read_results(local) == {"berlin": ("pending", "")}


async def test_a_server_does_not_drop_the_requirement_by_accident(serve, machine, tmp_path):
    async with serve():
        pass
    with pytest.raises(ConfigError, match="requires attestation"):
        async with loopback(tmp_path):
            pass
    async with loopback(tmp_path, attestation={"required": False}):
        pass
    async with loopback(tmp_path) as local:
        await (await Site(local, machine).attest()).connect()
        rows = local.fed.runs.store.query(
            "SELECT fields FROM events WHERE name = 'attestation_configured' ORDER BY seq"
        )
        assert [json.loads(row["fields"])["required"] for row in rows] == [True, False]


@pytest.mark.slow
@pytest.mark.parametrize(("minimum", "wait"), [(2, "waiting for 2 sites"), (1, "waiting for berlin to reconnect")])
async def test_a_waiting_run_names_the_site_whose_attestation_is_refused(serve, machine, minimum, wait):
    async with serve(exempt=["paris"]) as local:
        site = Site(local, machine)
        await local.site("paris").connect()
        run = await local.submit(plan(cohort={"minimum": minimum, "quorum": minimum, "reconnect_seconds": 600}))

        async def wait_for_reason(text):
            async with asyncio.timeout(30):
                while text not in (reason := (await local.show(run)).reason):
                    await asyncio.sleep(0.05)
            return reason

        assert "attestation" not in await wait_for_reason(wait)
        with pytest.raises(AttestationFailed):
            await site.finish(await site.answer(CodeDigests({TASK: OTHER})))
        assert wait in await wait_for_reason("missing: berlin (attestation refused; see 'foedus server sites ls')")


@pytest.mark.slow
async def test_a_tabular_plan_names_the_site_whose_attestation_is_refused(serve, machine):
    async with serve() as local:
        Site(local, machine, "paris")
        await Site(local, machine).call(OPEN)
        model = {"target": "cost", "features": ["days"], "model": "linear"}
        tabular = validate(TabularPlan, {"name": "costs", "tabular": model}, "a test")
        with pytest.raises(TooFewSites, match="paris: not connected; berlin: attestation refused"):
            await submit_tabular(local.operator(), tabular, wait_seconds=0)


@pytest.mark.slow
async def test_a_borrowed_endorsement_certificate_is_useless(serve, machine, tmp_path):
    with SoftwareTpm() as untrusted:
        untrusted.provision_endorsement_key(Vendor.create())
        async with serve() as local:
            site = Site(local, machine, route="endorsement key")
            own = Prover(site.home, AttestationEntry(tpm=untrusted.address), tmp_path)
            identity = enrolment_pb2.AttestationIdentity(
                certificates=site.prover.identify().certificates, public_area=own.identify().public_area
            )
            challenge = await typed(site.stub.BeginAttestation(identity))
            for prover in (own, site.prover):  # one lacks the endorsement key, and the other the attestation key
                with pytest.raises(AttestationFailed, match="tpm2_activatecredential failed"):
                    prover.answer(challenge, OWN_CODE)
            assert (await site.finish(await site.answer())).reference == "current"  # the failure has freed the TPM


@pytest.mark.slow
async def test_any_reference_may_match_and_a_site_may_be_exempt(serve, machine):
    old = {"name": "old", "pcrs": {**compute_pcrs(), 9: "11" * 32}, "tasks": {TASK: CODE}}
    async with serve(references=[old, REFERENCE], exempt=["paris"]) as local:
        await (await Site(local, machine).attest()).connect()
        await local.site("paris").connect()
        assert await read_results(local) == {"berlin": ("verified", "current"), "paris": ("exempt", "")}


@pytest.mark.slow
async def test_challenges_and_idle_tokens_expire_but_a_session_keeps_its_token(serve, machine):
    clock = ManualClock(time.time())
    async with serve(clock) as local:
        site = Site(local, machine)
        connected = await site.attest()
        await connected.connect()
        tokens = [(await site.finish(await site.answer())).token for _ in range(9)]
        assert [await site.call(DOWNLOAD, token) for token in tokens[:2]] == ["AttestationRequired", ADMITTED]
        late = await site.answer()
        clock.advance(601)
        with pytest.raises(AttestationFailed, match="expired"):
            await site.finish(late)
        assert await site.call(DOWNLOAD, tokens[-1]) == "AttestationRequired"
        with pytest.raises(ProtocolError):
            await connected.download("")


@pytest.mark.slow
async def test_malformed_evidence_is_refused(serve, machine):
    async with serve() as local:
        site = Site(local, machine, route="endorsement key")
        public_area, evidence = site.prover.identify().public_area, await site.answer()
        for parse, data in ((parse_quote, evidence.quote), (parse_restricted_key, public_area)):
            for damaged in (*(data[:length] for length in range(len(data))), data + b"\0", data + bytes(1 << 20)):
                with pytest.raises(AttestationFailed):
                    parse(damaged)
        for field, value in itertools.product(
            ("quote", "signature", "pcr_values"), (b"", b"\xff" * 70, bytes(1 << 21))
        ):
            evidence = await site.answer()
            setattr(evidence, field, value)
            with pytest.raises(AttestationFailed):
                await site.finish(evidence)
        for tasks in ({"\x1b[2J": CODE}, {TASK: "short"}, {f"task-{i}": CODE for i in range(300)}):
            with pytest.raises(ProtocolError):
                await site.finish(enrolment_pb2.AttestationEvidence(tasks=tasks))


@pytest.mark.slow
def test_errors_at_the_site_name_the_cause(machine, tmp_path, monkeypatch):
    def identify(**changes):
        Prover(SiteHome(tmp_path), AttestationEntry(**{"tpm": machine.tpm.address, **changes}), tmp_path).identify()

    (tmp_path / "other.pem").write_text(Vendor.create().pem)
    for changes, message in (
        ({"tpm": f"swtpm:path={tmp_path}/absent"}, "cannot be opened"),
        ({"certificate": "0x01c0000a"}, "tpm2_nvread failed"),
        ({"certificate": "other.pem"}, "not for this TPM's RSA endorsement key"),
        ({"intermediates": "absent.pem"}, "there is no file"),
    ):
        with pytest.raises(AttestationFailed, match=message) as raised:
            identify(**changes)
        assert raised.value.hint
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(AttestationFailed, match="tpm2_pcrread is not installed"):
        Tpm(machine.tpm.address, tmp_path).read_pcrs([0])


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"roots": "roots.pem"}, "paste their text"),
        ({"references": []}, "no references"),
        ({"references": [{**REFERENCE, "pcrs": {}}]}, "pcrs"),
        ({"references": [{**REFERENCE, "pcrs": {"23": CODE}}]}, "15"),
        ({"references": [{**REFERENCE, "pcrs": {"0": "0xAB"}}]}, "64 lower-case"),
    ],
)
def test_settings_that_would_check_nothing_are_refused(changes, message):
    with pytest.raises(ConfigError, match=message):
        validate(AttestationSettings, {"roots": Vendor.create().pem, "references": [REFERENCE], **changes}, "a test")


@pytest.mark.parametrize("address", ["", "device", "/dev/tpmrm0", "cmd:true"])
def test_a_site_must_name_its_tpm(address):
    values = {"name": "a", "federation": "b", "server": "localhost:1", "attestation": {"tpm": address}}
    with pytest.raises(ConfigError, match="device:PATH"):
        validate(SiteConfig, values, "site.toml")
