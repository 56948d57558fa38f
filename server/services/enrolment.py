"""Enrolment service: joining the federation, renewing certificates and attestation."""

from __future__ import annotations

from ... import __version__
from ...core import extensions
from ...errors import AccessDenied, EnrolmentError, PeerUntrusted, ProtocolError
from ...privacy.attested_code import CodeDigests
from ...privacy.pki.certificates import (
    MAX_PEM_BYTES,
    certificate_key_sha256,
    expires,
    read_identity,
    request_key_sha256,
    verify_issued,
)
from ...privacy.secrets import Secret
from ...protos.bounds import MAX_TASKS, require_digest, require_identifier
from ...protos.status import TLS_PROXY_HINT
from ...protos.v1 import enrolment_pb2, enrolment_pb2_grpc
from ..federation import Federation
from ..storage.members import Member, MemberState, Renewal
from .access import Context, caller
from .authority import Authority

MAX_SECRET_LENGTH = 256  # characters read from an invitation's secret


class EnrolmentService(enrolment_pb2_grpc.EnrolmentServicer):
    """gRPC service that issues member certificates and attestation tokens."""

    def __init__(self, fed: Federation, authority: Authority) -> None:
        self._fed = fed
        self._authority = authority

    async def Join(self, request: enrolment_pb2.JoinRequest, context: Context) -> enrolment_pb2.JoinReply:
        """Redeem an invitation. The reply has no certificate until an operator approves the member."""
        request_pem = request.request_pem.encode()
        member = self._fed.registry.redeem(
            Secret(request.secret[:MAX_SECRET_LENGTH]),
            request_pem=request.request_pem,
            key_sha256=request_key_sha256(request_pem),
            origin=caller.get().origin,
            signing_key=request.signing_key,
        )
        if member.state is not MemberState.ACTIVE:
            return enrolment_pb2.JoinReply()
        certificate = self._authority.certify(member.role, member.name, request_pem)
        self._fed.feed.publish("member_certified", site=member.name)
        return enrolment_pb2.JoinReply(certificate_pem=certificate.decode())

    async def Renew(self, request: enrolment_pb2.RenewRequest, context: Context) -> enrolment_pb2.RenewReply:
        """Issue a new certificate for the caller's current name and key."""
        who = caller.get()
        request_pem = request.request_pem.encode()
        if request_key_sha256(request_pem) != who.key_sha256:
            raise AccessDenied(
                "a certificate can only be renewed for the same key", hint="join again to change the key"
            )
        certificate = self._authority.certify(who.identity.role, who.name, request_pem)
        self._fed.feed.publish("member_renewed", site=who.name)
        return enrolment_pb2.RenewReply(certificate_pem=certificate.decode())

    async def Recover(self, request: enrolment_pb2.RecoverRequest, context: Context) -> enrolment_pb2.RecoverReply:
        """Renew an expired certificate if an operator has approved that, and otherwise record the request."""
        fed, who = self._fed, caller.get()
        certificate, request_pem = request.certificate_pem.encode(), request.request_pem.encode()
        member = self._authenticate(certificate, who.key_sha256)
        reply = enrolment_pb2.RecoverReply(unix_seconds=fed.clock.now())
        if expires(certificate) > reply.unix_seconds:
            return reply
        status = fed.registry.renewals.get(member)
        if not request_pem:
            reply.renewal = status or Renewal.EXPIRED
        elif request_key_sha256(request_pem) != member.key_sha256:
            raise EnrolmentError(
                "a certificate can only be renewed for the same key", hint="join again to change the key"
            )
        elif status is Renewal.APPROVED:
            reply.certificate_pem = self._authority.certify(member.role, member.name, request_pem).decode()
            fed.feed.publish("member_renewed", site=member.name)
        else:
            if fed.registry.request_renewal(member, who.origin):
                command = f"foedus server sites approve {member.name}{' --as-operator' * (member.role == 'operator')}"
                fed.feed.publish(
                    "renewal_requested", site=member.name, detail=f"its certificate has expired; run '{command}'"
                )
            reply.renewal = Renewal.REQUESTED
        return reply

    async def GetCandidates(
        self, request: enrolment_pb2.CandidatesRequest, context: Context
    ) -> enrolment_pb2.CandidatesReply:
        """Return the latest roster and its committee candidates, or nothing if it names none."""
        roster, committee = self._fed.rosters.latest(), self._fed.rosters.latest_committee()
        if roster is None or committee is None:
            return enrolment_pb2.CandidatesReply()
        return enrolment_pb2.CandidatesReply(roster=roster.to_bytes(), committee_roster=committee.to_bytes())

    async def Locate(self, request: enrolment_pb2.LocateRequest, context: Context) -> enrolment_pb2.LocateReply:
        """Identify this start of the server, and return its version and the addresses of all servers."""
        fed, who = self._fed, caller.get()
        must_attest = (
            who.identity.role == "site" and fed.attestation is not None and fed.attestation.applies_to(who.name)
        )
        return enrolment_pb2.LocateReply(
            addresses=fed.config.announced_addresses,
            instance=fed.instance,
            requires_attestation=must_attest,
            version=__version__,
        )

    async def BeginAttestation(
        self, request: enrolment_pb2.AttestationIdentity, context: Context
    ) -> enrolment_pb2.AttestationChallenge:
        """Check the certificate of the site's TPM, and return a challenge."""
        id, challenge = self._get_gate().begin(caller.get().name, request.certificates, request.public_area)
        if challenge.credential:
            return enrolment_pb2.AttestationChallenge(id=id, pcrs=challenge.pcrs, credential=challenge.credential)
        return enrolment_pb2.AttestationChallenge(id=id, pcrs=challenge.pcrs, nonce=challenge.nonce)

    async def FinishAttestation(
        self, request: enrolment_pb2.AttestationEvidence, context: Context
    ) -> enrolment_pb2.AttestationToken:
        """Check the site's quote, and return the token for its other calls."""
        if len(request.tasks) > MAX_TASKS:
            raise ProtocolError(f"the site attests {len(request.tasks)} tasks, at most {MAX_TASKS} are allowed")
        tasks = {
            require_identifier(name, "a task's name"): require_digest(digest, "a task's digest")
            for name, digest in request.tasks.items()
        }
        records = request.records_sha256 and require_digest(request.records_sha256, "records_sha256")
        evidence = extensions.attestation.Evidence(
            request.quote, request.signature, request.pcr_values, CodeDigests(tasks, records)
        )
        who = caller.get()
        token, reference = self._get_gate().finish(who.name, who.key_sha256, request.challenge, evidence)
        return enrolment_pb2.AttestationToken(token=token, reference=reference)

    def _get_gate(self) -> extensions.attestation.AttestationGate:
        gate = self._fed.attestation
        if gate is None or not gate.applies_to(caller.get().name):
            raise ProtocolError("this server does not require attestation of the site")
        return gate

    def _authenticate(self, certificate: bytes, connection_key_sha256: str) -> Member:
        """Return the active member that a possibly expired certificate names, if the connection used its key.

        This never raises AccessDenied, by which callers recognise a server without ``Recover``.
        """
        rejoin = "ask the federation administrator for a new invitation"
        if len(certificate) > MAX_PEM_BYTES or not verify_issued(certificate, self._authority.certificate_pem):
            raise EnrolmentError("this federation did not issue the certificate", hint=rejoin)
        if certificate_key_sha256(certificate) != connection_key_sha256:
            raise PeerUntrusted(
                "the server received another client certificate than the caller's: a proxy terminates TLS",
                hint=TLS_PROXY_HINT,
            )
        identity = read_identity(certificate)
        try:
            self._fed.registry.authorise(identity, connection_key_sha256)
        except AccessDenied as error:
            raise EnrolmentError(str(error), hint=rejoin) from None
        return self._fed.registry.member(identity.role, identity.name)
