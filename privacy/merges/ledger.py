"""Verification of one site's merge ledger, its signed record of the models sent and merged in a gossip run."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Literal, TypeAlias

from .entries import AdoptAction, Entry, MergeAction, hash_action, inputs_root

Fault: TypeAlias = Literal[
    "changed",  # the hash chain is broken
    "forged",  # an entry without its site's signature
    "rewritten",  # an entry contradicts a signed head that another party holds
    "cut-off",  # the ledger ends before such a head
    "two-histories",  # a site signed two different ledgers
    "wrong-key",
    "swapped",  # a merge lists a different model than was sent
    "not-countersigned",
    "two-results",  # of one merge
]


@dataclass(frozen=True, slots=True)
class LedgerFinding:
    """Inconsistency that cannot occur in the ledgers of honest sites.

    Attributes:
        site: The site concerned.
        text: Human-readable description.
    """

    fault: Fault
    site: str
    text: str


@dataclass(frozen=True, slots=True)
class Ledger:
    """Merge ledger of one site in one run.

    Attributes:
        entries: At least one entry, in order. Each has an action (``deed``) and a signed ledger head (``seal``).
        hashes: Hex hash of each entry's line.
        whole: False if the entries are followed by a line that breaks the hash chain.
    """

    entries: tuple[Entry, ...]
    hashes: tuple[str, ...]
    whole: bool = True

    @property
    def site(self) -> str:
        """Site that owns the ledger."""
        return self.entries[0].seal.site

    @property
    def run(self) -> tuple[str, str]:
        """Federation and run."""
        return self.entries[0].seal.federation, self.entries[0].seal.run

    def find_fault(self) -> LedgerFinding | None:
        """Verify the signatures and the hash chain. Return the first fault, or None."""
        first = self.entries[0].seal
        for index, entry in enumerate(self.entries):
            expected = replace(
                first,
                number=index + 1,
                previous=self.hashes[index - 1] if index else "0" * 64,
                deed_sha256=hash_action(entry.deed),
                unix_seconds=entry.seal.unix_seconds,
                signature=entry.seal.signature,
            )
            if entry.seal != expected or not entry.seal.genuine or not _has_valid_evidence(entry):
                text = f"entry {index + 1} of {self.site}'s ledger does not match its signature"
                return LedgerFinding("forged", self.site, text)
        if not self.whole:
            text = f"line {len(self.entries) + 1} of {self.site}'s ledger was changed, or one before it is missing"
            return LedgerFinding("changed", self.site, text)
        return None


def _has_valid_evidence(entry: Entry) -> bool:
    """Return whether an entry's inputs, receipt and peer heads are authentic and belong to it."""
    action, seal = entry.deed, entry.seal
    heads = entry.heads
    if isinstance(action, MergeAction) and (len(entry.inputs), inputs_root(entry.inputs)) != (
        action.num_inputs,
        action.inputs_root,
    ):
        return False
    if isinstance(action, AdoptAction):
        heads = (*heads, action.receipt.seal)
        if action.receipt.input.site != seal.site or not action.receipt.genuine:
            return False
    return all(one.genuine and (one.federation, one.run) == (seal.federation, seal.run) for one in heads)
