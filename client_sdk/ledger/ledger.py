"""The privacy ledger: privacy loss is recorded (charged) before data are read; only charged updates are sent."""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import cache
from importlib.metadata import PackageNotFoundError, version

from ...core.clock import Clock
from ...errors import SiteVeto
from ...privacy.accounting.accountant import PrivacyLoss
from .balance import find_budget_unit, forecast_use, list_uses, require_budget
from .chain import Chain
from .entries import Charge, Entry, Released, Use
from .settings import DatasetSettings


@dataclass(frozen=True, slots=True)
class Ledger:
    """A site's privacy ledger. Methods are safe across threads and processes, and durable on return.

    Privacy accounting can take a second, so do not call them on the event loop.
    """

    chain: Chain
    clock: Clock

    def require(self, use: Use, limits: DatasetSettings) -> PrivacyLoss:
        """Return the dataset's privacy loss including ``use``, without charging it.

        Raises:
            BudgetExhausted: the loss exceeds the limits.
            ConfigError: the events cannot be composed with the earlier ones.
            Corrupt, StoreError: the ledger is damaged or unreadable.
        """
        entries = self.chain.entries()
        return require_budget(entries, forecast_use(entries, use), limits)

    def charge(self, use: Use, limits: DatasetSettings) -> None:
        """Charge a use irrevocably, before the data are read. A secure aggregation session is charged only once.

        Raises:
            BudgetExhausted, ConfigError, Corrupt, StoreError: see ``require``; the data must not be read.
        """
        with self.chain.held() as entries:
            if use.session and any(isinstance(entry, Charge) and entry.use == use for entry in entries):
                return
            after = require_budget(entries, use, limits)
            unit = find_budget_unit([*list_uses(entries, use.dataset), use], limits)
            self.chain.append(
                Charge(
                    use=use,
                    delta=after.delta,
                    epsilon=after.epsilon if math.isfinite(after.epsilon) else None,
                    accountant=after.accountant,
                    software=_describe_software(),
                    unix_seconds=self.clock.now(),
                    unit=unit,
                )
            )

    def release(self, federation: str, run: str, round: int, sha256: str) -> None:
        """Bind an update to the latest charge of its round, so that it may be sent. Idempotent.

        Raises:
            SiteVeto: the round has no charge, or another update has used it.
            Corrupt, StoreError: the ledger is damaged or unwritable; the update must not be sent.
        """
        work = federation, run, round
        with self.chain.held() as entries:
            round_entries = [entry for entry in entries if _is_training_entry(entry, work)]
            if any(isinstance(entry, Released) and entry.sha256 == sha256 for entry in round_entries):
                return
            if not round_entries or isinstance(round_entries[-1], Released):
                raise SiteVeto(
                    f"the site's privacy ledger has not accounted for this update of round {round} of run {run}, "
                    "so it is not sent"
                )
            self.chain.append(
                Released(federation=federation, run=run, round=round, sha256=sha256, unix_seconds=self.clock.now())
            )


def _is_training_entry(entry: Entry, work: tuple[str, str, int]) -> bool:
    if isinstance(entry, Charge):
        return entry.use.purpose == "training" and entry.use.work == work
    return entry.work == work


@cache
def _describe_software() -> str:
    versions = []
    for package in ("foedus", "dp-accounting"):
        try:
            versions.append(f"{package} {version(package)}")
        except PackageNotFoundError:
            continue
    return ", ".join(versions)
