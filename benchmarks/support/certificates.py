"""Certificates for the bare gRPC baselines."""

from __future__ import annotations

import time
from dataclasses import dataclass

import grpc
from foedus.privacy.pki.certificates import issue, new_authority, new_key_pem, new_request
from foedus.privacy.pki.identity import Identity, Role

DAY = 86_400.0


@dataclass(frozen=True)
class Certificates:
    """A root certificate, and the key and certificate of a server and of a site."""

    authority: bytes
    server: tuple[bytes, bytes]
    site: tuple[bytes, bytes]

    @staticmethod
    def create() -> Certificates:
        """Issue new certificates of the kind that foedus uses."""
        now = time.time()
        authority_key, authority = new_authority("bench", now, DAY)

        def member(role: Role) -> tuple[bytes, bytes]:
            key = new_key_pem()
            return key, issue(authority_key, authority, new_request(key, role), Identity("bench", role, role), now, DAY)

        return Certificates(authority, member("server"), member("site"))

    def for_server(self) -> grpc.ServerCredentials:
        """Return the server's credentials, which require a client certificate."""
        return grpc.ssl_server_credentials([self.server], self.authority, require_client_auth=True)
