"""Admission of attested sites: open challenges, tokens and each site's latest result.

All of it lives in memory. After a restart or a takeover, every site is therefore denied until it has attested again.
"""

from __future__ import annotations

import secrets
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from ...core.clock import Clock
from ...errors import AttestationFailed, AttestationRequired
from ...privacy.attested_code import CodeDigests
from ...protos.bounds import printable
from ...protos.features import ACCEPTS_CODE
from ...protos.messages import Hello
from ...server.config import AttestationSettings
from ...server.monitoring.events import EventFeed
from .verifier import Challenge, Evidence, Verifier

CHALLENGE_SECONDS: Final = 120.0  # a discrete TPM can take many seconds to answer
IDLE_SECONDS: Final = 600.0  # lifetime of a token that no call uses
MAX_UNUSED: Final = 8  # open challenges, and idle tokens, per site
SET_UP: Final = "add [attestation] to site.toml and restart the site"


@dataclass(frozen=True, slots=True)
class AttestationResult:
    """A site's status, with the name of its reference if it is "verified", or the reason if it is "refused"."""

    status: str
    detail: str = ""


@dataclass(slots=True)
class _Grant:
    """The access that one valid quote has earned."""

    key_sha256: str
    code: CodeDigests
    idle_since: float
    num_calls: int = 0
    has_opened_session: bool = False


class AttestationGate:
    """The server's side of attestation.

    A valid quote earns a token, which the site sends with every call. The site's TLS key alone gives no access, because
    it is a file that may also exist outside the attested machine.
    """

    def __init__(self, settings: AttestationSettings, authority_sha256: str, clock: Clock, feed: EventFeed) -> None:
        self._verifier = Verifier(settings.parse_roots(), settings.references, authority_sha256)
        self._exempt = frozenset(settings.exempt)
        self._clock = clock
        self._feed = feed
        self._challenges: defaultdict[str, dict[str, tuple[Challenge, float]]] = defaultdict(dict)  # with deadlines
        self._grants: defaultdict[str, dict[str, _Grant]] = defaultdict(dict)  # by site and token
        self._results: dict[str, AttestationResult] = {}

    def applies_to(self, site: str) -> bool:
        """Return whether a site must attest."""
        return site not in self._exempt

    def get_result(self, site: str) -> AttestationResult:
        """Return the result of a site's latest attempt since the server started."""
        return self._results.get(site, AttestationResult("pending" if self.applies_to(site) else "exempt"))

    def begin(self, site: str, chain: Sequence[bytes], public_area: bytes) -> tuple[str, Challenge]:
        """Return a new challenge and its ID, or raise AttestationFailed if the site's TPM is not trusted."""
        with self._recording_refusal(site):
            challenge = self._verifier.challenge(chain, public_area, self._clock.now())
        id, challenges = secrets.token_hex(16), self._challenges[site]
        challenges[id] = challenge, self._clock.monotonic() + CHALLENGE_SECONDS
        for oldest in list(challenges)[:-MAX_UNUSED]:
            del challenges[oldest]
        return id, challenge

    def finish(self, site: str, key_sha256: str, challenge_id: str, evidence: Evidence) -> tuple[str, str]:
        """Use up a challenge, and return a token and the name of the matching reference, or raise AttestationFailed."""
        now = self._clock.monotonic()
        with self._recording_refusal(site):
            challenge, deadline = self._challenges[site].pop(challenge_id, (None, now))
            if challenge is None or now > deadline:
                raise AttestationFailed("the quote answers a challenge that is unknown, used or expired")
            reference = self._verifier.verify(challenge, key_sha256, evidence)
        token, grants = secrets.token_hex(32), self._grants[site]
        grants[token] = _Grant(key_sha256, evidence.code, now)
        for oldest in [other for other, grant in grants.items() if not grant.num_calls][:-MAX_UNUSED]:
            del grants[oldest]
        self._record(site, AttestationResult("verified", reference.name))
        return token, reference.name

    @contextmanager
    def admit_call(self, site: str, key_sha256: str, token: str, *, opens_session: bool) -> Iterator[None]:
        """Keep a token alive during a call. Each session needs a token of its own, and thus a fresh quote.

        Raises:
            AttestationFailed: The site opens a session without having tried to attest.
            AttestationRequired: The token is not valid. The site repeats the call once it has attested again.
        """
        if opens_session and not token:
            with self._recording_refusal(site):
                raise AttestationFailed(
                    "this federation requires TPM attestation, and the site has sent no quote", hint=SET_UP
                )
        grant = self._grants[site].get(token)
        if (
            grant is None
            or grant.key_sha256 != key_sha256
            or (not grant.num_calls and self._clock.monotonic() > grant.idle_since + IDLE_SECONDS)
            or (opens_session and grant.has_opened_session)
        ):
            hint = "a running site attests again by itself" if token else SET_UP
            raise AttestationRequired("this federation requires attestation, and the call has no valid one", hint=hint)
        grant.has_opened_session |= opens_session
        grant.num_calls += 1
        try:
            yield
        finally:
            grant.num_calls -= 1
            grant.idle_since = self._clock.monotonic()

    def check_offers(self, site: str, token: str, hello: Hello) -> None:
        """Raise AttestationFailed if an admitted session offers a task that its quote does not cover."""
        with self._recording_refusal(site):
            if self.applies_to(site) and ACCEPTS_CODE in hello.features:
                raise AttestationFailed("the site accepts the code of studies, which it cannot attest")
            for offer in hello.tasks if self.applies_to(site) else ():
                if self._grants[site][token].code.tasks.get(offer.name) != offer.code_sha256:
                    raise AttestationFailed(f"the site offers code for task {offer.name} that it has not attested")

    @contextmanager
    def _recording_refusal(self, site: str) -> Iterator[None]:
        try:
            yield
        except AttestationFailed as error:
            self._record(site, AttestationResult("refused", printable(str(error))))
            raise

    def _record(self, site: str, result: AttestationResult) -> None:
        if result != self._results.get(site):  # a refused site keeps trying
            self._feed.publish(f"attestation_{result.status}", site=site, detail=result.detail)
        self._results[site] = result
