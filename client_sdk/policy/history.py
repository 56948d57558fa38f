"""Read a site's earlier updates from a model, and the runs that used secret train/test splits."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace

from ...core.configuration import load
from ...privacy.events import NoiselessRelease
from ...privacy.secagg.client.model_reuse import ModelUse
from ...protos.messages import Phase, Work
from ..config import LedgerSettings, SiteConfig
from ..storage.home import SiteHome
from ..storage.secagg_store import SecAggStore
from .ledger.chain import Chain
from .ledger.entries import Charge
from .ledger.split_change import list_secret_runs
from .site_ledger import open_ledger


def read_model_uses(home: SiteHome, model_sha256: str, run: str) -> tuple[ModelUse, ...]:
    """Return the attempts of runs other than ``run`` in which the site sent a protected update from a model.

    Raises:
        ConfigError, Corrupt, StoreError: The store or the ledger cannot be read.
    """
    with closing(SecAggStore.open(home.sums)) as store:
        found = [use for use in store.trainings(model_sha256, Work(run, 0, Phase.TRAIN)) if use.run != run]
    if not found:
        return ()
    entries = _open_chain(home).entries()
    charged = [entry.use for entry in entries if isinstance(entry, Charge) and entry.use.purpose != "evaluation"]
    noised = {use.run for use in charged if use.events}
    noised -= {use.run for use in charged if NoiselessRelease() in use.events}
    return tuple(replace(use, noised=use.run in noised) for use in found)


def read_secret_runs(home: SiteHome) -> tuple[str, ...]:
    """Return the runs that may have trained on records which are now held out. Raises like ``read_model_uses``."""
    return list_secret_runs(_open_chain(home))


def _open_chain(home: SiteHome) -> Chain:
    place = LedgerSettings()
    if home.config.exists():  # a program may build its site without this file
        place = load(SiteConfig, home.config).ledger
    return open_ledger(home, place).chain
