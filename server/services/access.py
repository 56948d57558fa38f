"""Access control and rate limits for gRPC calls. Methods that are not listed here are denied."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import lru_cache
from typing import TYPE_CHECKING, Any

import grpc

from ...errors import AccessDenied, CertificateExpired, RateLimited, StoreError
from ...privacy.pki.certificates import certificate_key_sha256, expires, read_identity, verify_issued
from ...privacy.pki.identity import Identity, Role
from ..config import Limits
from ..storage.registry import Registry

if TYPE_CHECKING:
    Context = grpc.aio.ServicerContext[Any, Any]
else:  # the library's class takes no parameters at run time
    Context = grpc.aio.ServicerContext

ANYBODY: frozenset[Role] = frozenset({"anonymous", "site", "operator"})
SITE: frozenset[Role] = frozenset({"site"})
OPERATOR: frozenset[Role] = frozenset({"operator"})
MEMBER: frozenset[Role] = SITE | OPERATOR

_SERVICES: dict[str, dict[str, frozenset[Role]]] = {
    "foedus.v1.Enrolment": {
        "Join": ANYBODY,
        "Renew": MEMBER,
        "Recover": ANYBODY,
        "GetCandidates": SITE,
        "Locate": ANYBODY,
    },
    "foedus.v1.Session": {"Open": SITE},
    "foedus.v1.Transfer": {"Download": SITE, "FindResult": SITE, "Upload": SITE, "UploadStripe": MEMBER},
    "foedus.v1.PeerExchange": {"Deliver": SITE},
    "foedus.v1.Committee": {"Attend": SITE, "Link": SITE},
    "foedus.v1.SplitLearning": {"Link": SITE},
    "foedus.v1.Operations": dict.fromkeys(
        (
            "SubmitRun",
            "DescribeTask",
            "ListRuns",
            "ShowRun",
            "ListRounds",
            "WatchRun",
            "ChangeRun",
            "ExtendRun",
            "DeleteRun",
            "FetchModel",
            "ShowProgress",
            "ShowCurves",
            "ListSiteTotals",
            "ListSiteWork",
            "ListAuditEntries",
            "SubmitQuery",
            "ShowQuery",
            "ListQueries",
            "Invite",
            "ListSites",
            "ChangeSite",
            "ShowRoster",
            "PublishRoster",
            "Status",
            "Drain",
        ),
        OPERATOR,
    ),
    "grpc.health.v1.Health": {"Check": MEMBER, "Watch": MEMBER},
    "grpc.reflection.v1alpha.ServerReflection": {"ServerReflectionInfo": OPERATOR},
}
ALLOWED = {f"/{service}/{method}": roles for service, methods in _SERVICES.items() for method, roles in methods.items()}

ANONYMOUS = Identity("anonymous", "anonymous", "anonymous")


@dataclass(frozen=True, slots=True)
class Caller:
    """A caller, as authenticated by the client certificate of its connection."""

    identity: Identity
    key_sha256: str
    expires: float
    origin: str  # network address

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

    def take(self, now: float) -> bool:
        """Take a token, and return whether one was available."""
        # A clock that moves backwards must not remove tokens.
        self.level = min(self.burst, self.level + max(0.0, now - self.filled) * self.rate)
        self.filled = now
        if self.level < 1:
            return False
        self.level -= 1
        return True


@dataclass(slots=True)
class AccessControl:
    """Authorisation of calls, based only on the client certificate and the member registry."""

    registry: Registry
    federation: str
    authority_pem: bytes
    limits: Limits
    now: Callable[[], float] = time.time
    _buckets: dict[str, TokenBucket] = field(default_factory=dict)
    _open: Counter[str] = field(default_factory=Counter)

    def admit(self, method: str, context: Context) -> Caller:
        """Authenticate and authorise a call, and return the caller.

        Raises:
            AccessDenied, NotApproved, CertificateExpired, RateLimited: The call is denied.
        """
        who = self._identify(context)
        self.throttle(who)
        if who.identity.role not in ALLOWED.get(method, frozenset()):
            raise AccessDenied(
                f"{method.rsplit('/', 1)[-1]} is not allowed for {who.identity.role} callers",
                hint="use a certificate of this federation with the required role (site or operator); "
                "a proxy in front of the server must pass TLS through",
            )
        if who.expires <= self.now():
            raise CertificateExpired(
                f"the certificate of {who.identity.role} {who.name!r} has expired",
                hint="an operator must approve its renewal with 'foedus server sites approve'",
            )
        if who.identity.role != "anonymous":
            self.registry.authorise(who.identity, who.key_sha256)
            with suppress(StoreError):  # a full disk must not lock members out
                self.registry.update_expiry(who.identity, who.expires)
        return who

    def throttle(self, who: Caller) -> None:
        """Count a call or message against the caller's rate limit, or raise RateLimited."""
        key, now = _rate_limit_key(who), self.now()
        if len(self._buckets) > 10_000:
            self._buckets.clear()
        bucket = self._buckets.get(key)
        if bucket is None:
            bucket = self._buckets[key] = TokenBucket(
                self.limits.calls_per_second, self.limits.burst, self.limits.burst, now
            )
        if not bucket.take(now):
            raise RateLimited(
                f"rate limit exceeded: more than {self.limits.calls_per_second:g} calls per second", hint="slow down"
            )

    def grant(self, who: Caller, num_calls: int) -> None:
        """Exempt calls that the server has asked for from the caller's rate limit, up to ``limits.burst`` at once."""
        if (bucket := self._buckets.get(_rate_limit_key(who))) is not None:
            bucket.level += num_calls

    @contextmanager
    def open_call(self, who: Caller) -> Iterator[None]:
        """Count a call against ``limits.open_calls`` for the duration of the block, or raise RateLimited."""
        key = _rate_limit_key(who)
        if self._open[key] >= self.limits.open_calls:
            raise RateLimited(
                f"too many concurrent requests: {self.limits.open_calls} calls are open already",
                hint="close some of them",
            )
        self._open[key] += 1
        try:
            yield
        finally:
            self._open[key] -= 1
            if not self._open[key]:
                del self._open[key]

    def _identify(self, context: Context) -> Caller:
        pems = list(context.auth_context().get("x509_pem_cert", []))
        origin = context.peer() or ""
        if len(pems) != 1:
            return Caller(ANONYMOUS, "", float("inf"), origin)
        identity, key, end = _read_certificate(pems[0], self.authority_pem)
        if identity.federation != self.federation:
            identity = ANONYMOUS
        return Caller(identity, key, end, origin)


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
