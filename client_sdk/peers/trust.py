"""Whom this site exchanges models with: who is on the operator's roster, and allowed by the site's policy."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import dataclass, field

from ...core.configuration import load
from ...core.logs import log_event
from ...errors import AccessDenied, ConfigError, SecureSumFailed, SiteVeto
from ...privacy.peers.records import PeerRecord
from ...privacy.pki.certificates import read_identity
from ...privacy.secagg.crypto.roster import Roster
from ..home import PIN_ROSTER_KEY, SiteHome
from ..policy import Policy, check_peer
from ..secagg.store import SecAggStore

log = logging.getLogger(__name__)


@dataclass(slots=True)
class PeerVerifier:
    """Rests on what the server cannot change: the roster key that was pinned when joining, and ``policy.toml``.

    Attributes:
        home: where both are. The policy is read anew each time, so that a change counts at once.
        store: which roster was the newest so far.
    """

    home: SiteHome
    store: SecAggStore
    _keys: frozenset[bytes] = field(default=frozenset())
    _signed: set[PeerRecord] = field(default_factory=set)
    _newest: dict[bytes, PeerRecord] = field(default_factory=dict)  # by signing key, since this site has started

    @property
    def federation(self) -> str:
        """The federation's name, as in this site's certificate."""
        return read_identity(self.home.certificate.read_bytes()).federation

    def pinned_key(self) -> bytes:
        """The key that signs rosters.

        Raises:
            ConfigError: this site has pinned none.
        """
        pinned = self.home.pinned_roster_key()
        if pinned is None:
            raise ConfigError(
                f"{self.home.path} has pinned no roster key, so this site cannot tell who other sites are",
                hint=PIN_ROSTER_KEY,
            )
        return pinned

    def update_roster(self, signed: bytes) -> None:
        """Take a roster that the server has passed on.

        Raises:
            ConfigError: as ``pinned_key``.
            AccessDenied: the operator has not signed it, or a newer one was seen.
        """
        pinned = self.pinned_key()
        try:
            roster = Roster.from_bytes(signed)
            roster.verify(pinned, federation=self.federation, at_least=self.store.roster_version())
        except SecureSumFailed as error:
            raise AccessDenied(f"the server's roster is refused: {error}") from None
        self.store.record_roster(roster.version)
        self._keys = frozenset(roster.public_keys)
        self._signed.clear()  # so that cards of former incarnations do not pile up

    def require_permitted(self, site: str, id: bytes | None = None) -> None:
        """Let a site be dealt with, if the policy does.

        Raises:
            SiteVeto: it does not; how to change that is said.
            ConfigError: the policy cannot be read.
        """
        refusal = check_peer(load(Policy, self.home.policy), site, id)
        if refusal is not None:
            raise SiteVeto(refusal.reason)

    def verify(self, card: PeerRecord) -> None:
        """Believe a card.

        Raises:
            AccessDenied: it is signed by nobody, or by a key that the operator has not put on the roster.
            SiteVeto, ConfigError: as ``require_permitted``.
        """
        self._require_known(card)
        self.require_permitted(card.site, card.id)

    def filter_trusted(self, members: Mapping[str, PeerRecord]) -> frozenset[str]:
        """Those whose cards are believed, and whom the policy allows.

        Raises:
            ConfigError: the policy cannot be read.
        """
        policy = load(Policy, self.home.policy)
        return frozenset(
            site
            for site, card in members.items()
            if check_peer(policy, site, card.id) is None and self._believes(site, card)
        )

    def _believes(self, site: str, card: PeerRecord) -> bool:
        try:
            self._require_known(card)
            if card.site != site:
                raise AccessDenied(f"the server shows the card of {card.site!r} as that of {site!r:.80}")
            self._require_in_use(card)
        except AccessDenied as error:
            log_event(log, "peer_card_refused", logging.WARNING, error)
            return False
        return True

    def _require_in_use(self, card: PeerRecord) -> None:
        """Refuse to seal anything to a key that its site has replaced: somebody may have stolen it since."""
        newest = self._newest.setdefault(card.signing_key, card)
        if card.incarnation > newest.incarnation:
            self._newest[card.signing_key] = card
        elif card.exchange_key != newest.exchange_key:
            raise AccessDenied(
                f"the server shows a card of {card.site!r} with a key that it has replaced: incarnation "
                f"{card.incarnation}, newest {newest.incarnation}"
            )

    def _require_known(self, card: PeerRecord) -> None:
        if card not in self._signed:  # in large federations there are many, and the same in every round
            card.require_signed(self.federation)
            self._signed.add(card)
        if card.signing_key not in self._keys:
            raise AccessDenied(
                f"{card.site!r:.80} signs with the key {card.id.hex()}, which is not on the operator's roster",
                hint="an operator lists and signs the sites' keys with 'foedus roster sign'",
            )
