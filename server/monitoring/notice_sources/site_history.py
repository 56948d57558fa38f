"""The notices that a site runs twice, or has forgotten charges. Each site has its own codes, so that all are named."""

from __future__ import annotations

from ...storage.records import Notice


def warn_of_copy(site: str) -> Notice:
    """Return the notice that a second process has connected with a site's key."""
    return Notice(
        f"site_runs_twice:{site}",
        f"Two copies of {site} are running, as after cloning a virtual machine. Only the one that connected first gets "
        "work. Stop the other; 'foedus server sites ls' shows its address.",
    )


def warn_of_lost_charges(site: str) -> Notice:
    """Return the notice that a site has reported a lower ε than before."""
    return Notice(
        f"ledger_rolled_back:{site}",
        f"{site} reports a lower ε than before, so its privacy ledger was probably restored from a backup. The run "
        "keeps the highest figure, but the true ε may be higher still, and the site may overspend its budget. Restore "
        "its newer ledger, and upgrade foedus there.",
    )
