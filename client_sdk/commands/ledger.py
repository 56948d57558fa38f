"""``foedus ledger``: what a site's data were used for, and what that has cost."""

from __future__ import annotations

import math
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

import click

from ...core.output import emit, json_option
from .options import home_option

if TYPE_CHECKING:
    from ..ledger.chain import Chain


@click.group()
def ledger() -> None:
    """See what this site's data were used for, and what that has cost.

    \b
    foedus ledger show
    foedus ledger verify
    foedus ledger export > ledger.txt
    """


@ledger.command()
@home_option
@json_option
def show(home: Path, as_json: bool) -> None:
    """Say of each dataset what all work on it has cost, and how many rounds its budget lasts."""
    from ...core.configuration import load
    from ..home import SiteHome
    from ..ledger.balance import summarise_dataset
    from ..ledger.entries import Charge
    from ..policy import Policy

    entries, policy = _chain(home).entries(), load(Policy, SiteHome(home).policy)
    used = {entry.use.dataset for entry in entries if isinstance(entry, Charge)}
    found = [summarise_dataset(entries, name, policy.limits_of(name)) for name in sorted(used | set(policy.datasets))]
    data = [asdict(one) for one in found]
    for one, source in zip(data, found, strict=True):
        one["guarantee"] = source.guarantee.to_json()
        one["runs"] = [asdict(run) | {"guarantee": run.guarantee.to_json()} for run in source.runs]
        if math.isinf(one["price"]["epsilon"]):
            one["price"]["epsilon"] = None
    emit(data, "\n".join(map(str, found)) or "nothing was charged yet", as_json=as_json)


@ledger.command()
@home_option
@json_option
def verify(home: Path, as_json: bool) -> None:
    """Check that no entry was changed or removed, and that the ledger is no older than its counter."""
    chain = _chain(home)
    entries = chain.entries()
    last = chain.hashes[-1] if entries else ""
    data = {"path": str(chain.path), "entries": len(entries), "sha256": last}
    emit(data, f"{chain.path}: {len(entries)} entries, as they were written {last}".rstrip(), as_json=as_json)


@ledger.command()
@home_option
@json_option
def export(home: Path, as_json: bool) -> None:
    """Print all entries for whoever audits this site, each with the hash that chains it to the one before."""
    from ..ledger.entries import entry_fields, format_entry

    chain = _chain(home)
    entries = chain.entries()
    lines = (f"{digest} {format_entry(entry)}" for digest, entry in zip(chain.hashes, entries, strict=True))
    emit([entry_fields(entry) for entry in entries], "\n".join(lines), as_json=as_json)


def _chain(home: Path) -> Chain:
    from ...core.configuration import load
    from ..config import SiteConfig
    from ..home import SiteHome
    from ..rounds.budget import open_ledger

    place = SiteHome(home)
    return open_ledger(place, load(SiteConfig, place.config).ledger).chain
