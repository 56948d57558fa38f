"""Operator credentials: server address, private key, certificate and root certificate."""

from __future__ import annotations

import time
from dataclasses import dataclass
from pathlib import Path

import grpc

from ..core.files import private_folder, write, write_private
from ..core.inputs import read_pem, read_text
from ..errors import CertificateExpired, ConfigError
from ..privacy.pki.certificates import expires
from ..protos.channel import secure_channel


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
    def roster_key(self) -> Path:
        """Default path of the Ed25519 key that signs rosters."""
        return self.folder / "roster.key"

    def write(self, *, address: str, authority_pem: bytes, key_pem: bytes, certificate_pem: bytes) -> None:
        """Create the folder and store the server's address and the PEM-encoded credentials."""
        private_folder(self.folder)
        write_private(self.key, key_pem)
        write(self.authority, authority_pem)
        write(self.certificate, certificate_pem)
        write(self.address, f"{address}\n")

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
        """Open a mutual TLS channel to the server as this operator.

        Raises:
            ConfigError: The credentials are missing or malformed.
            CertificateExpired: The operator's certificate has expired.
        """
        address = read_text(self.address, missing=self._missing_error(self.address)).strip()
        certificate = self.read_certificate()
        key = self.read_key()
        authority = read_pem(self.authority, "CERTIFICATE", missing=self._missing_error(self.authority))
        if expires(certificate) <= time.time():
            raise CertificateExpired(
                f"the operator certificate in {self.folder} has expired",
                hint="on the server's machine, 'foedus server operator' issues a new one",
            )
        return secure_channel(address, authority_pem=authority, key_pem=key, certificate_pem=certificate)
