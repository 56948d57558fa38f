"""Access control and rate limits for gRPC calls. ``permissions`` lists the roles that may call each method."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import lru_cache
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote

import grpc

from ...core import extensions
from ...errors import CertificateExpired, RateLimited, StoreError
from ...privacy.attested_code import TOKEN_KEY
from ...privacy.pki.certificates import certificate_key_sha256, expires, read_identity, verify_issued
from ...privacy.pki.identity import Identity
from ..config import Limits
from ..storage.registry import Registry
from ..storage.runs import RunRecords
from .permissions import BEFORE_ATTESTATION, OPEN_SESSION, needs_ownership, require_role, require_submitter
from .scheduler import FairScheduler

if TYPE_CHECKING:
    Context = grpc.aio.ServicerContext[Any, Any]
else:  # the library's class takes no parameters at run time
    Context = grpc.aio.ServicerContext

MAX_DELAY_SECONDS = 2.0  # a caller above its rate waits up to this long, and is refused beyond that
REFUSAL_SECONDS = 0.25  # delay of a refusal, so that a caller that retries at once costs little
MAX_PENDING_CALLS = 30_000  # that wait for the event loop; by default gRPC cancels calls at random beyond 1,000
SPARE_STREAMS = 16  # per connection, beyond ``limits.open_calls``; a gRPC client queues any further calls itself

ANONYMOUS = Identity("anonymous", "anonymous", "anonymous")


@dataclass(frozen=True, slots=True)
class Caller:
    """A caller, as authenticated by the client certificate of its connection."""

    identity: Identity
    key_sha256: str
    expires: float
    origin: str  # network address
    attestation_token: str = field(default="", repr=False)

    @property
    def name(self) -> str:
        return self.identity.name


caller: ContextVar[Caller] = ContextVar("caller")


@dataclass(slots=True)
class TokenBucket:
    """A token bucket: ``rate`` calls per second, up to ``burst`` at once."""

    rate: float
    burst: float
    level: float  # tokens available
    filled: float  # time of the last refill

    def take(self, now: float, patience_seconds: float = 0.0) -> bool:
        """Take a token, and return whether one is available within ``patience_seconds``. See ``delay_seconds``."""
        # A clock that moves backwards must not remove tokens.
        self.level = min(self.burst, self.level + max(0.0, now - self.filled) * self.rate)
        self.filled = now
        if self.level + patience_seconds * self.rate < 1:
            return False
        self.level -= 1
        return True

    @property
    def delay_seconds(self) -> float:
        """Time until the token that was taken last is due."""
        return max(0.0, -self.level / self.rate)


@dataclass(slots=True)
class AccessControl:
    """Authorisation of calls, by the client certificate, the member registry, the runs' submitters and attestation."""

    registry: Registry
    runs: RunRecords
    federation: str
    authority_pem: bytes
    limits: Limits
    now: Callable[[], float] = time.time
    attestation: extensions.attestation.AttestationGate | None = None
    tunnelled_origins: dict[str, str] = field(default_factory=dict)  # by the peer that gRPC sees, which is the relay
    _buckets: dict[str, TokenBucket] = field(default_factory=dict)
    _open: Counter[str] = field(default_factory=Counter)
    _refusing: Counter[str] = field(default_factory=Counter)
    _scheduler: FairScheduler = field(default_factory=FairScheduler)

    def list_grpc_options(self) -> list[tuple[str, int]]:
        """Return the server options that queue excess calls, at the client or in gRPC, instead of dropping them."""
        return [
            ("grpc.max_concurrent_streams", self.limits.open_calls + SPARE_STREAMS),
            # Otherwise finished calls count against the limit until they are freed, and gRPC refuses new ones.
            ("grpc.http.overload_protection", 0),
            ("grpc.server.max_pending_requests", MAX_PENDING_CALLS),
            ("grpc.server.max_pending_requests_hard_limit", MAX_PENDING_CALLS),
        ]

    def authorise(self, method: str, who: Caller) -> None:
        """Check that a caller may use a method.

        Raises:
            AccessDenied, NotApproved, CertificateExpired: The call is denied.
        """
        if who.identity.role != "operator":  # an operator's role is in the registry
            require_role(method, who.identity.role, who.name)
        if who.expires <= self.now():
            raise CertificateExpired(
                f"the certificate of {who.identity.role} {who.name!r} has expired",
                hint="an administrator must approve its renewal with 'foedus server sites approve'",
            )
        if who.identity.role != "anonymous":
            self.registry.authorise(who.identity, who.key_sha256)
            with suppress(StoreError):  # a full disk must not lock members out
                self.registry.update_expiry(who.identity, who.expires)
        self.authorise_operator(method, who)

    def require_attestation(self, method: str, who: Caller) -> AbstractContextManager[None]:
        """Admit a site's call for the duration of the block, or raise AttestationFailed or AttestationRequired."""
        gate = self.attestation
        if gate is None or who.identity.role != "site" or method in BEFORE_ATTESTATION or not gate.applies_to(who.name):
            return nullcontext()
        return gate.admit_call(who.name, who.key_sha256, who.attestation_token, opens_session=method == OPEN_SESSION)

    def authorise_operator(self, method: str, who: Caller, request: Any = None) -> None:
        """Check an operator's current state and role, and with ``request`` its right to the run that is named there.

        Call this for every message of a stream, since the operator may be revoked or demoted meanwhile.

        Raises:
            AccessDenied, NotApproved: The call is denied.
            NotFound: The request names no run.
        """
        if who.identity.role != "operator":
            return
        self.registry.authorise(who.identity, who.key_sha256)
        role = self.registry.member("operator", who.name).operator_role
        require_role(method, role, who.name)
        if request is not None and needs_ownership(method, role):
            run = self.runs.find_listed(request.run)
            require_submitter(method, run, who.name)
            request.run = run.id  # a prefix could later match another run

    async def wait_turn(self, who: Caller) -> None:
        """Wait until the event loop has time for one call or message of this caller. Operators never wait."""
        if who.identity.role != "operator":
            await self._scheduler.wait_turn(who.key_sha256 if who.identity.role == "site" else "")

    async def throttle(self, who: Caller) -> None:
        """Count a call or message against the caller's rate limit, and wait until it is due, or raise RateLimited."""
        key, now = _rate_limit_key(who), self.now()
        if len(self._buckets) > 10_000:
            self._buckets.clear()
        bucket = self._buckets.get(key)
        if bucket is None:
            bucket = self._buckets[key] = TokenBucket(
                self.limits.calls_per_second, self.limits.burst, self.limits.burst, now
            )
        if not bucket.take(now, MAX_DELAY_SECONDS):
            raise RateLimited(
                f"rate limit exceeded: more than {self.limits.calls_per_second:g} calls per second", hint="slow down"
            )
        if delay := bucket.delay_seconds:
            await asyncio.sleep(delay)

    async def delay_refusal(self, who: Caller) -> None:
        """Wait before sending RateLimited. A waiting call holds memory, so only a few of a caller's wait at once."""
        key = _rate_limit_key(who)
        if self._refusing[key] < 2 * SPARE_STREAMS:
            with _count(self._refusing, key):
                await asyncio.sleep(REFUSAL_SECONDS)

    def grant(self, who: Caller, num_calls: int) -> None:
        """Exempt calls that the server has asked for from the caller's rate limit, up to ``limits.burst`` at once."""
        if (bucket := self._buckets.get(_rate_limit_key(who))) is not None:
            bucket.level += num_calls

    def open_call(self, who: Caller) -> AbstractContextManager[None]:
        """Count a call against ``limits.open_calls`` for the duration of the block, or raise RateLimited."""
        key = _rate_limit_key(who)
        if self._open[key] >= self.limits.open_calls:
            raise RateLimited(
                f"too many concurrent requests: {self.limits.open_calls} calls are open already",
                hint="close some of them",
            )
        return _count(self._open, key)

    def identify(self, context: Context) -> Caller:
        """Return the caller that the connection's client certificate names."""
        pems = list(context.auth_context().get("x509_pem_cert", []))
        peer = context.peer() or ""
        origin = self.tunnelled_origins.get(unquote(peer), peer)
        if len(pems) != 1:
            return Caller(ANONYMOUS, "", float("inf"), origin)
        identity, key, end = _read_certificate(pems[0], self.authority_pem)
        if identity.federation != self.federation:
            identity = ANONYMOUS
        metadata = context.invocation_metadata() if self.attestation else None
        token = next((str(value) for name, value in metadata or () if name == TOKEN_KEY), "")
        return Caller(identity, key, end, origin, token)


@contextmanager
def _count(counts: Counter[str], key: str) -> Iterator[None]:
    counts[key] += 1
    try:
        yield
    finally:
        counts[key] -= 1
        if not counts[key]:
            del counts[key]


def _rate_limit_key(who: Caller) -> str:
    # Anonymous callers share one limit per IP address, so opening more connections does not evade it.
    # Members are limited per key, so the holder of a revoked key cannot exhaust the limit of its replacement.
    if who.identity.role == "anonymous":
        return f"anonymous {who.origin.rpartition(':')[0]}"
    return f"{who.identity.uri} {who.key_sha256}"


@lru_cache(maxsize=4096)
def _read_certificate(pem: bytes, authority_pem: bytes) -> tuple[Identity, str, float]:
    # TLS also trusts the anonymous authority, whose key is public. Ignore the identity in its certificates.
    if not verify_issued(pem, authority_pem):
        return ANONYMOUS, certificate_key_sha256(pem), expires(pem)
    return read_identity(pem), certificate_key_sha256(pem), expires(pem)
