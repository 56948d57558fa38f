"""Operator credentials: server address, private key, certificate and root certificate."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import grpc

from ...core.files import private_folder, write, write_private
from ...core.inputs import read_pem, read_text
from ...core.output import format_time
from ...errors import AccessDenied, CertificateExpired, ConfigError, ConnectionFailed
from ...privacy.pki.anonymous import anonymous_certificate
from ...privacy.pki.certificates import expires, new_request, read_identity
from ...protos.channel import secure_channel
from ...protos.locator import ServerLocator, read_addresses, write_addresses
from ...protos.status import from_rpc_error
from ...protos.v1 import enrolment_pb2, enrolment_pb2_grpc

CALL_SECONDS = 30.0
RENEW_LOCALLY = "on the server's machine, run 'foedus server operator --renew'"


@dataclass(frozen=True, slots=True)
class OperatorHome:
    """A folder with an operator's credentials.

    Args:
        folder: Path of the folder. ``foedus server init`` creates the first one at ``HOME/operator``.
    """

    folder: Path

    @property
    def key(self) -> Path:
        """Path of the operator's private key."""
        return self.folder / "key.pem"

    @property
    def certificate(self) -> Path:
        """Path of the operator's certificate. Commands renew it when it is due."""
        return self.folder / "certificate.pem"

    @property
    def authority(self) -> Path:
        """Path of the federation's root certificate."""
        return self.folder / "authority.pem"

    @property
    def address(self) -> Path:
        """Path of the file that holds the server's ``HOST:PORT``."""
        return self.folder / "address"

    @property
    def other_addresses(self) -> Path:
        """Path of the file that lists the addresses of standbys or of a moved server."""
        return self.folder / "other-addresses"

    @property
    def roster_key(self) -> Path:
        """Default path of the Ed25519 key that signs rosters."""
        return self.folder / "roster.key"

    @property
    def pinned_roster_key(self) -> Path:
        """Path of the public roster key, for an operator who does not hold the private one."""
        return self.folder / "roster.pub"

    @property
    def known_members(self) -> Path:
        """Path of the newest signed list of the roster's members that this operator has verified."""
        return self.folder / "roster.members"

    @property
    def run_keys(self) -> Path:
        """Path of the folder with the keys of the homomorphic runs that this operator has submitted."""
        return self.folder / "run-keys"

    def write(
        self,
        *,
        address: str,
        authority_pem: bytes,
        key_pem: bytes,
        certificate_pem: bytes,
        other_addresses: Sequence[str] = (),
    ) -> None:
        """Create the folder and store the servers' addresses and the PEM-encoded credentials."""
        private_folder(self.folder)
        write_private(self.key, key_pem)
        write(self.authority, authority_pem)
        write(self.certificate, certificate_pem)
        write(self.address, f"{address}\n")
        write_addresses(self.other_addresses, other_addresses)

    def read_certificate(self) -> bytes:
        """Read the operator's certificate, or raise ConfigError."""
        return read_pem(self.certificate, "CERTIFICATE", missing=self._missing_error(self.certificate))

    def read_key(self) -> bytes:
        """Read the operator's private key, or raise ConfigError."""
        return read_pem(self.key, "PRIVATE KEY", missing=self._missing_error(self.key))

    def _missing_error(self, path: Path) -> ConfigError:
        return ConfigError(
            f"there are no operator credentials in {self.folder} ({path.name} is missing)",
            hint="set --operator or FOEDUS_OPERATOR to their folder; 'foedus server init' creates the first one",
        )

    def channel(self) -> grpc.aio.Channel:
        """Open a mutual TLS channel to the server's preferred address as this operator.

        Raises:
            ConfigError: The credentials are missing or malformed.
            CertificateExpired: The operator's certificate has expired.
        """
        locator = self.locate()
        return locator.open_channel(locator.current)

    def locate(self) -> ServerLocator:
        """Return a locator that connects to the active server as this operator.

        Raises:
            ConfigError: The credentials are missing or malformed.
            CertificateExpired: The operator's certificate has expired.
        """
        certificate = self.read_certificate()
        if expires(certificate) <= time.time():
            raise self._expired_error(RENEW_LOCALLY)
        return self._locate(certificate, self.other_addresses)

    async def recover(self) -> None:
        """Renew an expired certificate if an administrator has approved that. Do nothing if it is valid.

        Raises:
            CertificateExpired: The renewal awaits approval, cannot be requested, or the local clock is wrong.
            NotApproved, EnrolmentError: The operator is suspended or revoked, or its key was replaced.
        """
        certificate = self.read_certificate()
        if expires(certificate) > time.time():
            return
        key, name = self.read_key(), read_identity(certificate).name
        request = enrolment_pb2.RecoverRequest(
            certificate_pem=certificate.decode(), request_pem=new_request(key, name).decode()
        )
        try:
            async with await self._locate(anonymous_certificate(time.time(), key)[1]).connect() as channel:
                reply = await enrolment_pb2_grpc.EnrolmentStub(channel).Recover(request, timeout=CALL_SECONDS)
        except (grpc.aio.AioRpcError, ConnectionFailed) as error:
            failure = error if isinstance(error, ConnectionFailed) else from_rpc_error(error)
            if isinstance(failure, ConnectionFailed | AccessDenied):  # the latter from a server without this call
                raise self._expired_error(f"check the clock; if it is right, {RENEW_LOCALLY}") from None
            raise failure from None
        if reply.certificate_pem:
            write(self.certificate, reply.certificate_pem)
        elif reply.renewal:
            approve = f"ask an administrator to run 'foedus server sites approve {name} --as-operator'"
            raise self._expired_error(f"{RENEW_LOCALLY}, or {approve}; then try again")
        else:
            raise CertificateExpired(
                f"this machine's clock is ahead of the server's, which shows {format_time(reply.unix_seconds)}",
                hint="synchronise the clock; the certificate has not expired",
            )

    def _expired_error(self, hint: str) -> CertificateExpired:
        ended = format_time(expires(self.read_certificate()))
        return CertificateExpired(f"the operator certificate in {self.folder} expired on {ended}", hint=hint)

    def _locate(self, certificate: bytes, file: Path | None = None) -> ServerLocator:
        address = read_text(self.address, missing=self._missing_error(self.address)).strip()
        authority = read_pem(self.authority, "CERTIFICATE", missing=self._missing_error(self.authority))
        connect = partial(secure_channel, authority_pem=authority, key_pem=self.read_key(), certificate_pem=certificate)
        return ServerLocator(address, connect, read_addresses(self.other_addresses), file)
