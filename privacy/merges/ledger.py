"""A merge ledger as somebody shows it, and whether it is what its site has signed."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Literal, TypeAlias

from .entries import AdoptAction, Entry, MergeAction, hash_action, inputs_root

Fault: TypeAlias = Literal[
    "changed",  # a line of the file
    "forged",  # an entry without its site's signature
    "rewritten",
    "cut-off",
    "two-histories",
    "wrong-key",
    "swapped",  # a model that went into a merge
    "not-countersigned",
    "two-results",  # of one merge
]


@dataclass(frozen=True, slots=True)
class Finding:
    """Something that cannot be in an honest federation's ledgers.

    Attributes:
        site: whose ledger or deed it is about.
        text: one sentence for people.
    """

    fault: Fault
    site: str
    text: str


@dataclass(frozen=True, slots=True)
class Ledger:
    """One site's ledger of one run.

    Attributes:
        entries: in their order; at least one.
        hashes: of their lines, in hex.
        whole: whether nothing comes after them that does not follow from them.
    """

    entries: tuple[Entry, ...]
    hashes: tuple[str, ...]
    whole: bool = True

    @property
    def site(self) -> str:
        """Whose it is."""
        return self.entries[0].seal.site

    @property
    def run(self) -> tuple[str, str]:
        """Federation and run."""
        return self.entries[0].seal.federation, self.entries[0].seal.run

    def find_fault(self) -> Finding | None:
        """Why it is not the ledger that its site has signed; None if it is."""
        first = self.entries[0].seal
        for place, entry in enumerate(self.entries):
            expected = replace(
                first,
                number=place + 1,
                previous=self.hashes[place - 1] if place else "0" * 64,
                deed_sha256=hash_action(entry.deed),
                unix_seconds=entry.seal.unix_seconds,
                signature=entry.seal.signature,
            )
            if entry.seal != expected or not entry.seal.genuine or not _proves_itself(entry):
                text = f"entry {place + 1} of {self.site}'s ledger is not as {self.site} has signed it"
                return Finding("forged", self.site, text)
        if not self.whole:
            text = f"line {len(self.entries) + 1} of {self.site}'s ledger was changed, or one before it is missing"
            return Finding("changed", self.site, text)
        return None


def _proves_itself(entry: Entry) -> bool:
    """Whether what an entry holds of others is theirs, and belongs to it."""
    deed, seal = entry.deed, entry.seal
    held = entry.heads
    if isinstance(deed, MergeAction) and (len(entry.inputs), inputs_root(entry.inputs)) != (
        deed.num_inputs,
        deed.inputs_root,
    ):
        return False
    if isinstance(deed, AdoptAction):
        held = (*held, deed.receipt.seal)
        if deed.receipt.input.site != seal.site or not deed.receipt.genuine:
            return False
    return all(one.genuine and (one.federation, one.run) == (seal.federation, seal.run) for one in held)
