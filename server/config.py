"""Server settings (``server.toml``) and the layout of the server's home folder."""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, ClassVar, Literal

from cryptography import x509
from pydantic import Field, IPvAnyNetwork, PositiveInt, SecretStr, field_validator, model_validator

from ..core import extensions
from ..core.configuration import Settings, load
from ..core.files import lock_folder
from ..core.retired_keys import Retired
from ..errors import AttestationFailed, ConfigError
from ..plan import Decay, Name
from ..privacy.attested_code import Reference
from ..protos.address import MAX_ADDRESSES, get_host_and_port, is_tunnelled, split_address

DAY_SECONDS = 86_400.0
TUNNEL_LISTEN = "127.0.0.1:8447"
URL_VARIABLES = {"database": "FOEDUS_DATABASE_URL", "storage": "FOEDUS_STORAGE_URL"}  # by key of server.toml


class Limits(Settings):
    """Resource limits that the server enforces on every caller.

    Attributes:
        max_model_bytes: Maximum size of a submitted model file. Frozen tensors that it only names do not count.
        calls_per_second: Rate limit on a caller's calls and session messages, per IP address if it is not enrolled.
            A faster caller is slowed down, and refused if it would have to wait for more than 2 s.
        transfer_memory_bytes: Memory for the buffers of all file transfers. Uploads beyond it wait for their turn.
    """

    max_model_bytes: PositiveInt = 64 << 30
    calls_per_second: Annotated[float, Field(gt=0)] = 50.0
    transfer_memory_bytes: Annotated[int, Field(ge=4 << 20)] = 512 << 20

    burst: ClassVar[int] = 200  # calls and messages that a caller may send at once before the rate limit applies
    open_calls: ClassVar[int] = 100  # concurrent calls per caller
    relayed_parcels: ClassVar[int] = 64  # gossip messages per sender that wait at the server for their receivers
    retired_keys: ClassVar[dict[str, Retired]] = dict.fromkeys(("burst", "open_calls", "relayed_parcels"), Retired())


class Reputation(Settings):
    """Tracking of rejected updates per site, and automatic suspension.

    Attributes:
        memory: Decay of the rejection rate. Each round that scores a site multiplies its rate by ``memory``, and adds 1
            - ``memory`` if its update was rejected.
        suspend_above: Suspend a site whose rejection rate exceeds this value. If unset, the server never does.
        after_rounds: Number of rounds that must have scored a site since its last approval before it is suspended.
    """

    memory: Decay = 0.9
    suspend_above: Annotated[float, Field(gt=0, lt=1)] | None = None
    after_rounds: PositiveInt = 10


class Aggregation(Settings):
    """Compute resources for aggregation.

    Attributes:
        threads: Number of threads. If unset, one per core, up to eight.
    """

    threads: PositiveInt | None = None

    retired_keys: ClassVar[dict[str, Retired]] = dict.fromkeys(("engine", "ray_address"), Retired())


class AttestationSettings(Settings):
    """The TPMs, boot measurements and code that the server accepts from sites.

    Attributes:
        required: Set it to false to stop requiring attestation. A server does not start if the table is only deleted.
        roots: The PEM text of the certificates of the trusted TPM vendors.
        references: The allowed measurements. A site must match one entry.
        exempt: The names of sites that need not attest.
    """

    required: bool = True
    roots: str = ""
    references: tuple[Reference, ...] = ()
    exempt: tuple[Name, ...] = ()

    @model_validator(mode="after")
    def _require_complete(self) -> AttestationSettings:
        if self.required:
            self.parse_roots()
            if not self.references:
                raise ValueError("there are no references; append the output of 'foedus site attestation'")
        return self

    def parse_roots(self) -> list[x509.Certificate]:
        """Return the trusted certificates, or raise ValueError."""
        try:
            return [
                extensions.attestation.parse_certificate(root)
                for root in extensions.attestation.split_certificates(self.roots.encode())
            ]
        except (ValueError, AttestationFailed):
            raise ValueError('roots must hold valid PEM certificates; paste their text between """ and """') from None


class ServerConfig(Settings):
    """Contents of ``server.toml``.

    Attributes:
        federation: Name of the federation, included in every certificate.
        listen: ``HOST:PORT`` that the gRPC server binds, for both sites and operators.
        address: ``HOST:PORT`` that sites and users connect to, included in invitations. Behind a proxy that ends TLS,
            it is ``wss://HOST/PATH``.
        other_addresses: The address of each standby, and further addresses of this server. Sites and users learn them
            from the server.
        tunnel_listen: ``HOST:PORT`` to which the ingress forwards WebSockets, with plain HTTP. If unset, it is
            ``127.0.0.1:8447`` for a server with a ``wss://`` address, and any other server accepts no WebSockets.
        trusted_ingress: IP addresses or networks of the ingress. Only its ``X-Forwarded-For`` names a tunnelled caller
            in rate limits and the audit log.
        hostnames: Additional DNS names or IP addresses for the server's certificate.
        web: ``HOST:PORT`` for ``/livez``, ``/readyz`` and ``/metrics``. These use plain HTTP, so keep it on loopback.
        certificate_seconds: Lifetime of site, operator and server certificates. They renew after two thirds of it.
        drain_seconds: Time that a graceful shutdown (SIGTERM) waits for transfers in progress.
        lease_seconds: With PostgreSQL, the time after which a standby replaces a frozen or unreachable server.
        log_level: Minimum severity of logged events.
        database: ``postgresql://`` URL of the database. Default: ``FOEDUS_DATABASE_URL``, or else a SQLite file in
            the home.
        storage: ``s3://``, ``az://`` or ``gs://`` URL of the object store for models and updates. Default:
            ``FOEDUS_STORAGE_URL``, or else the home.
        limits: Size and rate limits.
        reputation: Automatic suspension of sites whose updates are often rejected.
        aggregation: Compute resources for aggregation.
        attestation: If set, sites must attest with a TPM at each connection.
    """

    federation: Name
    listen: str = "0.0.0.0:8443"
    address: str
    other_addresses: tuple[str, ...] = ()
    tunnel_listen: str | None = None
    trusted_ingress: tuple[IPvAnyNetwork, ...] = ()
    hostnames: tuple[str, ...] = ()
    web: str = "127.0.0.1:8444"
    certificate_seconds: Annotated[float, Field(ge=2)] = 7 * DAY_SECONDS
    drain_seconds: Annotated[float, Field(ge=0)] = 20.0
    lease_seconds: Annotated[float, Field(ge=1, le=3600)] = 8.0
    log_level: Literal["debug", "info", "warning", "error"] = "info"
    database: SecretStr | None = None
    storage: SecretStr | None = None
    limits: Limits = Limits()
    reputation: Reputation = Reputation()
    aggregation: Aggregation = Aggregation()
    attestation: AttestationSettings | None = None

    heartbeat_seconds: ClassVar[float] = 5.0  # interval between a site's heartbeats
    retired_keys: ClassVar[dict[str, Retired]] = dict.fromkeys(("heartbeat_seconds", "reflection"), Retired())

    @field_validator("other_addresses")
    @classmethod
    def _check_addresses(cls, addresses: tuple[str, ...]) -> tuple[str, ...]:
        if len(addresses) >= MAX_ADDRESSES:
            raise ValueError(f"expected at most {MAX_ADDRESSES - 1} addresses, got {len(addresses)}")
        for address in addresses:
            try:
                get_host_and_port(address)
            except ConfigError as error:
                raise ValueError(f"{error}; {error.hint}") from None
        return addresses

    @field_validator("tunnel_listen")
    @classmethod
    def _check_tunnel_listen(cls, listen: str | None) -> str | None:
        try:
            split_address(listen or TUNNEL_LISTEN)
        except ConfigError:
            raise ValueError(f"expected HOST:PORT, such as {TUNNEL_LISTEN}, got {listen!r:.80}") from None
        return listen

    @property
    def relay_address(self) -> str | None:
        """Where the server accepts WebSockets, if it does."""
        has_tunnel = any(map(is_tunnelled, (self.address, *self.other_addresses)))
        return self.tunnel_listen or (TUNNEL_LISTEN if has_tunnel else None)

    @property
    def announced_addresses(self) -> tuple[str, ...]:
        """The addresses that members are told to try. Without a standby there are none."""
        return (self.address, *self.other_addresses) if self.other_addresses else ()


@dataclass(frozen=True, slots=True)
class ServerHome:
    """Paths within a server's home folder."""

    folder: Path

    @property
    def config(self) -> Path:
        return self.folder / "server.toml"

    def read_config(self, *, environment: bool = True) -> ServerConfig:
        """Read ``server.toml``, or raise ConfigError. ``environment`` fills in unset URLs from ``URL_VARIABLES``."""
        with suppress(OSError):  # load() reports an unreadable folder
            if not self.config.exists():
                raise ConfigError(
                    f"there is no file {self.config}",
                    hint="create a server home with 'foedus server init', or pass the folder of an existing one",
                )
        config = load(ServerConfig, self.config)
        urls = {key: os.environ.get(name, "").strip() for key, name in URL_VARIABLES.items() if environment}
        unset = {key: SecretStr(url) for key, url in urls.items() if url and getattr(config, key) is None}
        return config.model_copy(update=unset)

    def lock(self) -> int:
        """Lock the home until the returned descriptor is closed. Raise StoreError if another process holds the lock."""
        return lock_folder(self.folder, hint="stop the foedus server that runs in this home, or use another home")

    @property
    def authority_key(self) -> Path:
        """Private key of the federation's certificate authority."""
        return self.folder / "authority.key"

    @property
    def authority(self) -> Path:
        """Root certificate of the federation."""
        return self.folder / "authority.pem"

    @property
    def database(self) -> Path:
        return self.folder / "state" / "foedus.db"

    @property
    def blobs(self) -> Path:
        """Folder of models and of optimizer and aggregator states."""
        return self.folder / "state" / "blobs"

    @property
    def inbox(self) -> Path:
        """Folder of received updates."""
        return self.folder / "state" / "inbox"

    @property
    def committee_keys(self) -> Path:
        """Folder of the secrets from which the server derives its exchange keys for open committee rounds."""
        return self.folder / "state" / "committee-keys"

    @property
    def committee_locks(self) -> Path:
        """Folder that records the inputs on which the server has computed as a committee member."""
        return self.folder / "state" / "committee-locks"

    @property
    def operator(self) -> Path:
        """Folder with the first operator's credentials."""
        return self.folder / "operator"
