"""``foedus audit verify``: what sites' merge ledgers say of each other, without any of them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

import click

from ...core.inputs import read_json
from ...core.output import emit, escape, json_option
from ...errors import EXIT_FAILED, ConfigError, Corrupt

if TYPE_CHECKING:
    from ...privacy.merges.entries import Seal
    from ...privacy.merges.ledger import Finding


@click.command()
@click.argument("files", nargs=-1, required=True, type=click.Path(path_type=Path, dir_okay=False, exists=True))
@click.option(
    "--roster",
    type=click.Path(path_type=Path, dir_okay=False, exists=True),
    help="What 'foedus roster show --json' prints: then every key is held against it.",
)
@click.option(
    "--server",
    type=click.Path(path_type=Path, dir_okay=False, exists=True),
    help="What 'foedus run show RUN --json' prints: the server keeps the last seal of each ledger.",
)
@json_option
def verify(files: tuple[Path, ...], roster: Path | None, server: Path | None, as_json: bool) -> None:
    """Check who merged what in gossip runs: each site's ledger, and all of them against each other.

    FILES are ledgers of one site or of several, HOME/merges/RUN of each. Nothing else is needed, no server and no site.
    Exits with 1 if anything was changed, cut off, swapped or not countersigned.
    """
    from ...privacy.merges.audit import audit
    from ..gossip.merge_ledger import read_ledger

    key_ids, told = _key_ids(roster) if roster else None, _told(server) if server else []
    ledgers = {path: read_ledger(path) for path in files}
    findings: list[Finding] = []
    rows, lines = [], []
    for federation, run in dict.fromkeys(ledger.run for ledger in ledgers.values()):
        of_run = {path: ledger for path, ledger in ledgers.items() if ledger.run == (federation, run)}
        evidence, found = audit(of_run.values(), key_ids, told)
        findings += found
        for path, ledger in of_run.items():
            site, count, vouched = ledger.site, len(ledger.entries), evidence.count_witnessed(ledger.site)
            row = {"federation": federation, "run": run, "site": site, "entries": count, "vouched": vouched}
            rows.append({"file": str(path), **row, "sha256": ledger.hashes[-1]})
            lines.append(f"{path}: {count} entries of {site} in run {run}; others vouch for the first {vouched}")
    lines += [f"{finding.fault}: {finding.text}" for finding in findings] or ["nothing contradicts anything else"]
    emit(
        {"ledgers": rows, "findings": [asdict(one) for one in findings]}, "\n".join(map(escape, lines)), as_json=as_json
    )
    if findings:
        raise SystemExit(EXIT_FAILED)


def _key_ids(path: Path) -> Mapping[str, str]:
    """Each site's key on a roster, as its operator has printed it.

    Raises:
        ConfigError: the file holds something else.
    """
    try:
        return {str(site["name"]): str(site["key_id"]) for site in read_json(path)["data"]["sites"]}
    except (ValueError, KeyError, TypeError):
        raise ConfigError(f"{path} is no roster", hint="write it with 'foedus roster show --json'") from None


def _told(path: Path) -> list[Seal]:
    """The seals that a server was told in a run, as an operator has printed it.

    Raises:
        ConfigError: the file holds something else.
    """
    from ...privacy.merges.entries import read_seal

    try:
        rounds = read_json(path)["data"]["rounds"]
        texts = [part["seal"] for one in rounds for part in one["participations"] if part["seal"]]
        return [read_seal(text.encode()) for text in texts]
    except (ValueError, KeyError, TypeError, AttributeError, Corrupt):
        raise ConfigError(f"{path} is no run", hint="write it with 'foedus run show RUN --json'") from None
