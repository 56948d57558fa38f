"""Certificate authority of the federation, and the server's TLS credentials."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import cast

import grpc

from ...core.clock import Clock
from ...core.inputs import read_pem
from ...privacy.pki.anonymous import anonymous_authority_pem
from ...privacy.pki.certificates import expires, issue, new_key_pem, new_request, renew_at, request_key_sha256
from ...privacy.pki.identity import Identity, Role
from ...protos.address import get_host_and_port
from ..config import ServerConfig, ServerHome
from ..monitoring.metrics import Metrics
from ..storage.registry import Registry

Fetcher = Callable[[], grpc.ServerCertificateConfiguration]


@dataclass(slots=True)
class Authority:
    """Certificate authority that records each member certificate in the registry."""

    home: ServerHome
    config: ServerConfig
    clock: Clock
    registry: Registry
    metrics: Metrics
    certificate_pem: bytes = field(init=False)
    _key_pem: bytes = field(init=False, repr=False)

    def __post_init__(self) -> None:
        self.certificate_pem = read_pem(self.home.authority, "CERTIFICATE")
        self._key_pem = read_pem(self.home.authority_key, "PRIVATE KEY")

    def certify(self, role: Role, name: str, request_pem: bytes) -> bytes:
        """Issue a member's certificate. Raise EnrolmentError if the signing request is malformed."""
        identity = Identity(self.config.federation, role, name)
        certificate = self._issue(identity, request_pem)
        end = expires(certificate)
        self.registry.record_certificate(role, name, key_sha256=request_key_sha256(request_pem), expires=end)
        if role == "site":
            self.metrics.set_certificate_expiry(name, end)
        return certificate

    def server_credentials(self) -> grpc.ServerCredentials:
        """Return mutual TLS credentials whose certificate is renewed after two thirds of its lifetime.

        TLS trusts the federation's root and the public anonymous root that callers use to enrol. ``AccessControl``
        accepts identities only from the former.
        """
        roots = self.certificate_pem + anonymous_authority_pem()
        key_pem, certificate = self._issue_server_certificate()
        due = renew_at(certificate)

        def configuration() -> grpc.ServerCertificateConfiguration | None:
            nonlocal key_pem, certificate, due
            if self.clock.now() < due:
                return None
            key_pem, certificate = self._issue_server_certificate()
            due = renew_at(certificate)
            return _configuration(key_pem, certificate, roots)

        # The stubs do not know that None means "no change".
        return grpc.dynamic_ssl_server_credentials(
            _configuration(key_pem, certificate, roots),
            cast("Fetcher", configuration),
            require_client_authentication=True,
        )

    def _issue_server_certificate(self) -> tuple[bytes, bytes]:
        key_pem = new_key_pem()
        addresses = (self.config.address, *self.config.other_addresses)
        hosts = dict.fromkeys([*(get_host_and_port(address)[0] for address in addresses), *self.config.hostnames])
        identity = Identity(self.config.federation, "server", "server")
        return key_pem, self._issue(identity, new_request(key_pem, "server"), tuple(hosts))

    def _issue(self, identity: Identity, request_pem: bytes, hostnames: tuple[str, ...] = ()) -> bytes:
        return issue(
            self._key_pem,
            self.certificate_pem,
            request_pem,
            identity,
            self.clock.now(),
            self.config.certificate_seconds,
            hostnames,
        )


def _configuration(key_pem: bytes, certificate: bytes, roots: bytes) -> grpc.ServerCertificateConfiguration:
    return grpc.ssl_server_certificate_configuration([(key_pem, certificate)], root_certificates=roots)
