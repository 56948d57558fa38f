"""Charging before data are looked at, and letting nothing leave that was not charged."""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import cache
from importlib.metadata import PackageNotFoundError, version

from ...core.clock import Clock
from ...errors import SiteVeto
from ...privacy.accounting.accountant import PrivacyLoss
from .balance import forecast_use, require_budget
from .chain import Chain
from .entries import Charge, Entry, Released, Use
from .settings import DatasetSettings


@dataclass(frozen=True, slots=True)
class Ledger:
    """A site's ledger. Its methods may run in any thread or process, and are durable when they return.

    A price can take a second: do not call them where others wait.
    """

    chain: Chain
    clock: Clock

    def require(self, use: Use, limits: DatasetSettings) -> PrivacyLoss:
        """What all uses of a dataset cost once there is this one; nothing is charged.

        Raises:
            BudgetExhausted: it is more than the limits allow, with the arithmetic.
            ConfigError: the events have no ε together with those before.
            Corrupt, StoreError: the ledger cannot be trusted or read.
        """
        entries = self.chain.entries()
        return require_budget(entries, forecast_use(entries, use), limits)

    def charge(self, use: Use, limits: DatasetSettings) -> None:
        """Enter a use, before the data are looked at. It is never taken back; a secure sum is entered once.

        Raises:
            BudgetExhausted, ConfigError, Corrupt, StoreError: as ``require``; the data must not be looked at.
        """
        with self.chain.held() as entries:
            if use.session and any(isinstance(entry, Charge) and entry.use == use for entry in entries):
                return
            after = require_budget(entries, use, limits)
            self.chain.append(
                Charge(
                    use=use,
                    delta=after.delta,
                    epsilon=after.epsilon if math.isfinite(after.epsilon) else None,
                    accountant=after.accountant,
                    software=_software(),
                    unix_seconds=self.clock.now(),
                )
            )

    def release(self, federation: str, run: str, round: int, sha256: str) -> None:
        """Let an update leave, for the latest charge of its round, under which no other has left. May be repeated.

        Raises:
            SiteVeto: there is no such charge.
            Corrupt, StoreError: the ledger cannot be trusted or written; nothing may leave.
        """
        work = federation, run, round
        with self.chain.held() as entries:
            of_round = [entry for entry in entries if _pays_for_update(entry, work)]
            if any(isinstance(entry, Released) and entry.sha256 == sha256 for entry in of_round):
                return
            if not of_round or isinstance(of_round[-1], Released):
                raise SiteVeto(
                    f"the site's ledger has no charge for this update of round {round} of run {run}, so it does not "
                    "leave"
                )
            self.chain.append(
                Released(federation=federation, run=run, round=round, sha256=sha256, unix_seconds=self.clock.now())
            )


def _pays_for_update(entry: Entry, work: tuple[str, str, int]) -> bool:
    if isinstance(entry, Charge):
        return entry.use.purpose == "training" and entry.use.work == work
    return entry.work == work


@cache
def _software() -> str:
    found = []
    for package in ("foedus", "dp-accounting"):
        try:
            found.append(f"{package} {version(package)}")
        except PackageNotFoundError:
            continue
    return ", ".join(found)
