"""Who a site is in a secure sum, and what it knows of the work by itself."""

from __future__ import annotations

from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import BinaryIO, Protocol

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ..crypto.signing import site_id
from .model_reuse import ModelUse
from .policy import SumPolicy


class SessionFileStore(Protocol):
    """Where a site keeps what is too long for its state: files of a session, by name, that only it can read."""

    def create(self, sid: bytes, name: str) -> AbstractContextManager[BinaryIO]:
        """A file to be written, in any order; durable when this ends, and not there before."""
        ...

    def open(self, sid: bytes, name: str) -> BinaryIO:
        """A file to be read. Raises StoreError: there is none."""
        ...

    def has(self, sid: bytes, name: str) -> bool:
        """Whether there is one."""
        ...


class NoFiles:
    """For sessions in which nothing is that long."""

    def create(self, sid: bytes, name: str) -> AbstractContextManager[BinaryIO]:
        """There is no place for it."""
        raise ValueError(f"{name!r} of session {sid.hex()[:12]} is too long to be kept without files")

    def open(self, sid: bytes, name: str) -> BinaryIO:
        """There is none."""
        raise ValueError(f"there is no file {name!r} of session {sid.hex()[:12]}")

    def has(self, sid: bytes, name: str) -> bool:  # noqa: ARG002
        """There is none."""
        return False


@dataclass(frozen=True, slots=True)
class Member:
    """Who this site is, and what it believes and allows.

    Attributes:
        key: its Ed25519 identity.
        federation: the federation it has joined.
        operator_key: the pinned Ed25519 key that signs rosters. With None the roster is not verified, so masking
            protects against an honest-but-curious server only.
        policy: its conditions.
        files: where it keeps what is long.
    """

    key: Ed25519PrivateKey = field(repr=False)
    federation: str
    operator_key: bytes | None
    policy: SumPolicy
    files: SessionFileStore = field(default=NoFiles(), repr=False, compare=False)

    @property
    def site(self) -> bytes:
        """Its id."""
        return site_id(self.key.public_key().public_bytes_raw())


@dataclass(frozen=True, slots=True)
class BufferedUpdate:
    """An update that lay ready before there was a session for it.

    Attributes:
        model_digest: SHA-256 of the model that it starts from, which need not be the session's.
        staleness: what it weighs at the most for that model's age, in 1024ths.
    """

    model_digest: bytes
    staleness: int


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalContext:
    """What the site has found out for itself about the work it is offered.

    Attributes:
        num_coordinates: length of the update it would send.
        layout_digest, model_digest, config_digest: SHA-256 of what it was given.
        trainings: attempts at other rounds in which it has sent an update of this model before, in order of time.
        roster_version: the highest it has seen.
        group: the sites in whose session (``SiteState.descriptor.participants``) it has masked an update in this run
            before, where sums are over groups that do not change; empty before the first.
        prepared: the update, where it was made before the session.
        num_buffers: floating buffer values that the assignment asks it to contribute.
    """

    num_coordinates: int
    layout_digest: bytes
    model_digest: bytes
    config_digest: bytes
    trainings: tuple[ModelUse, ...] = ()
    roster_version: int = 0
    group: tuple[bytes, ...] = ()
    prepared: BufferedUpdate | None = None
    num_buffers: int = 0

    @property
    def base_digest(self) -> bytes:
        """SHA-256 of the model that its update starts from."""
        return self.prepared.model_digest if self.prepared else self.model_digest
