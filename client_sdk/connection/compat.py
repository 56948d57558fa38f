"""A site's session with an older server."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from ... import __version__
from ...core.configuration import validate_json
from ...errors import ConfigError, FoedusError, VersionMismatch
from ...plan import Plan
from ...protos.levels import CURRENT, LEVELS, SERVER, Level
from ...protos.messages import StudyProposal

# These servers refuse a site that is more than one minor version newer, before they send a greeting.
VERSIONS_BY_REFUSAL = {
    "this server runs foedus 0.1.0": "0.2.0",  # release 0.2.0 says so too
    "this server runs foedus 0.3.0": "0.4.0",
    "this server runs foedus 0.4.0": "0.5.0",
    "this server runs foedus 0.5.0": "0.6.0",
}


def find_accepted_version(failure: FoedusError | None) -> str:
    """Return the newest version that a server accepts if it has refused the site's own, and otherwise that one."""
    for refusal, version in VERSIONS_BY_REFUSAL.items():
        if isinstance(failure, VersionMismatch) and str(failure).startswith(refusal):
            return version
    return __version__


def add_server_fallback(proposal: StudyProposal, level: Level) -> StudyProposal:
    """Name the server as a party that must upgrade, if it has fitted automatic DP-SGD settings at a lower level."""
    if proposal.is_query or proposal.must_upgrade or LEVELS[level].recipe == LEVELS[CURRENT].recipe:
        return proposal
    with suppress(ConfigError):  # recording the study reports it
        if validate_json(Plan, proposal.request_json, "the plan").is_tuned:
            return replace(proposal, level=level, must_upgrade=(SERVER,))
    return proposal
