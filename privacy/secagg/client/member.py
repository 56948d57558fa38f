"""A site's own inputs to secure aggregation: its identity, policy, file storage and expected model."""

from __future__ import annotations

from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import BinaryIO, Protocol

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ..crypto.signing import site_id
from .model_reuse import ModelUse
from .policy import SumPolicy


class SessionFileStore(Protocol):
    """Private per-session file storage for data that is too large for ``SiteState``."""

    def create(self, sid: bytes, name: str) -> AbstractContextManager[BinaryIO]:
        """Create a seekable file that appears, atomically and durably, when the context exits."""
        ...

    def open(self, sid: bytes, name: str) -> BinaryIO:
        """Open a file for reading. Raises ``StoreError`` if it does not exist."""
        ...

    def has(self, sid: bytes, name: str) -> bool:
        """Return whether the file exists."""
        ...


class NoFiles:
    """Empty file store, for sessions whose secret shares fit into messages."""

    def create(self, sid: bytes, name: str) -> AbstractContextManager[BinaryIO]:
        """Raise ``ValueError``, since nothing can be stored."""
        raise ValueError(f"{name!r} of secure aggregation {sid.hex()[:12]} needs a file store")

    def open(self, sid: bytes, name: str) -> BinaryIO:
        """Raise ``ValueError``, since no file exists."""
        raise ValueError(f"there is no file {name!r} of secure aggregation {sid.hex()[:12]}")

    def has(self, sid: bytes, name: str) -> bool:  # noqa: ARG002
        """Return False."""
        return False


@dataclass(frozen=True, slots=True)
class Member:
    """A site's identity, trust anchor and policy.

    Attributes:
        key: its Ed25519 identity.
        federation: the federation it has joined.
        operator_key: the pinned Ed25519 key that signs rosters. With None the roster is not verified, so masking
            protects against an honest-but-curious server only.
        policy: its conditions for joining a session.
        files: storage for secret shares that are too large for a message.
    """

    key: Ed25519PrivateKey = field(repr=False)
    federation: str
    operator_key: bytes | None
    policy: SumPolicy
    files: SessionFileStore = field(default=NoFiles(), repr=False, compare=False)

    @property
    def site(self) -> bytes:
        """Site id derived from the identity key."""
        return site_id(self.key.public_key().public_bytes_raw())


@dataclass(frozen=True, slots=True)
class BufferedUpdate:
    """An update that was trained before its session was offered, in an asynchronous run.

    Attributes:
        model_digest: SHA-256 of the model that it starts from, which need not be the session's.
        staleness: the upper limit on its staleness weight, in 1024ths.
    """

    model_digest: bytes
    staleness: int


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalContext:
    """A site's own knowledge of the assignment, against which it checks an offer.

    Attributes:
        num_coordinates: length of the update it would send.
        layout_digest, model_digest, config_digest: SHA-256 of the layout, model and configuration that it received.
        trainings: attempts at other rounds in which it sent an update of this model, oldest first.
        roster_version: the highest roster version it has seen.
        group: with fixed groups, the group in which it has already masked an update in this run; otherwise empty.
        prepared: the update, if it was trained before the session.
        num_buffers: floating buffer values that the assignment asks it to contribute.
        shares_noise: whether the assignment is a step of DP-SGD with shared noise.
        tensor_sizes: the sizes of the update's tensors.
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
    shares_noise: bool = False
    tensor_sizes: tuple[int, ...] = ()

    @property
    def base_digest(self) -> bytes:
        """SHA-256 of the model that its update starts from."""
        return self.prepared.model_digest if self.prepared else self.model_digest
