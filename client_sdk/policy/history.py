"""What a site's own records say about a model: its earlier updates from it, and whether its sets have changed since."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace

from ...core.configuration import load
from ...errors import Objection
from ...privacy.events import NoiselessRelease
from ...privacy.secagg.client.model_reuse import ModelUse
from ...protos.messages import Phase, Work
from ..config import LedgerSettings, SiteConfig
from ..storage.home import SiteHome
from ..storage.secagg_store import SecAggStore
from ..studies.record import StudyRecord
from .ledger.chain import Chain
from .ledger.entries import Charge
from .ledger.ledger import open_ledger
from .ledger.split_change import MOVED, list_secret_runs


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


def find_secret_run(home: SiteHome, model_sha256: str) -> str:
    """Return the one of ``read_secret_runs`` that has trained a model, or "" if the site has not seen it in any."""
    runs = read_secret_runs(home)
    if not runs:
        return ""
    with StudyRecord(home).read() as histories:
        for run in filter(histories.by_run.__contains__, runs):
            sent = [one for one in histories.by_run[run].disclosures.values() if one.run == run and one.model_sha256]
            initial = {one.model_sha256 for one in sent[:1] if one.round <= 1}
            if model_sha256 in {one.model_sha256 for one in sent} - initial:
                return run
    return ""


def review_initial_model(home: SiteHome, model_sha256: str, run: str) -> list[Objection]:
    """Object to a new run whose metrics would count records that its initial model was trained on."""
    earlier = find_secret_run(home, model_sha256)
    if not earlier or run in read_secret_runs(home):  # the ledger decides whether such a run continues
        return []
    reason = f"the initial model comes from run {earlier}, and {MOVED}"
    return [Objection("policy/changed-split", reason, fix="start from another model, or exclude this site")]


def _open_chain(home: SiteHome) -> Chain:
    place = LedgerSettings()
    if home.config.exists():  # a program may build its site without this file
        place = load(SiteConfig, home.config).ledger
    return open_ledger(home, place).chain
