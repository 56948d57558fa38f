"""A site's own inputs to secure aggregation: its identity, policy and expected model."""

from __future__ import annotations

from dataclasses import dataclass, field

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ..crypto.signing import site_id
from .model_reuse import ModelUse
from .policy import SumPolicy


@dataclass(frozen=True, slots=True)
class Member:
    """A site's identity, trust anchor and policy.

    Attributes:
        key: its Ed25519 identity.
        federation: the federation it has joined.
        operator_key: the pinned Ed25519 key that signs rosters. With None the roster is not verified, so masking
            protects against an honest-but-curious server only.
        policy: its conditions for joining a session.
    """

    key: Ed25519PrivateKey = field(repr=False)
    federation: str
    operator_key: bytes | None
    policy: SumPolicy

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
    prepared: BufferedUpdate | None = None
    num_buffers: int = 0
    shares_noise: bool = False
    tensor_sizes: tuple[int, ...] = ()

    @property
    def base_digest(self) -> bytes:
        """SHA-256 of the model that its update starts from."""
        return self.prepared.model_digest if self.prepared else self.model_digest
