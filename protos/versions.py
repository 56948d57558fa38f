"""The rule that all parties to a federation run the same minor version of foedus. Patch versions mix freely."""

from __future__ import annotations

import re

from .. import __version__
from ..errors import UpgradeRequired

VERSION_KEY = "foedus-version"  # the metadata in which a researcher's client states its version

_VERSION = re.compile(r"([0-9]{1,4})\.([0-9]{1,4})\.[0-9A-Za-z.+-]{1,32}")


def is_compatible(theirs: str) -> bool:
    """Return whether a party's version has the same major and minor number as this one."""
    return _read_minor(theirs) == _read_minor(__version__)


def describe_mismatch(party: str, theirs: str, us: str) -> str:
    """Return who must upgrade, or "" if the versions are compatible.

    Args:
        party: The other party, such as "the server" or a site's name.
        theirs: The version that it states. Text that is no version counts as an earlier one, and is not repeated.
        us: This party, such as "this site".
    """
    if is_compatible(theirs):
        return ""
    mine, other = _read_minor(__version__), _read_minor(theirs)
    behind, newest = (us, other) if other > mine else (party, mine)
    stated = f"foedus {theirs}" if other else "an unknown version of foedus"
    return f"{party} runs {stated} and {us} runs {__version__}, so {behind} must upgrade to {newest[0]}.{newest[1]}"


def require_compatible(party: str, theirs: str, us: str) -> None:
    """Raise UpgradeRequired, which says who must upgrade, unless the versions are compatible."""
    if mismatch := describe_mismatch(party, theirs, us):
        raise UpgradeRequired(mismatch, hint="all parties to a federation need the same minor version")


def _read_minor(version: str) -> tuple[int, ...]:
    match = _VERSION.fullmatch(version)
    return tuple(map(int, match.groups())) if match else ()
