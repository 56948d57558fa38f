"""What several sites' merge ledgers of one run say of each other.

A site can write whatever it likes into its own ledger, and sign it. But what it has handed over, received and adopted
stands in others' too, and these keep the seals with which its ledger ended when its models came: so nobody changes a
story alone.

What sites' merge ledgers of one run hold, their own and each other's.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial

from ..secagg.crypto.signing import site_id
from .entries import AdoptAction, Entry, MergeAction, MergeInput, Receipt, Seal, SendAction
from .ledger import Finding, Ledger


@dataclass(frozen=True, slots=True)
class Evidence:
    """Ledgers that their sites have signed, by site, and the seals that the server was told."""

    ledgers: Mapping[str, Ledger]
    told: tuple[Seal, ...] = ()

    def entries(self) -> Iterator[tuple[str, Entry]]:
        """Every entry, with whose it is."""
        return ((site, entry) for site, ledger in self.ledgers.items() for entry in ledger.entries)

    def receipts(self) -> Iterator[tuple[str, Receipt]]:
        """What sites have countersigned."""
        return ((site, entry.deed.receipt) for site, entry in self.entries() if isinstance(entry.deed, AdoptAction))

    def merges(self) -> Iterator[tuple[str, MergeAction, tuple[MergeInput, ...]]]:
        """Merges and what is known of their inputs, by who merged: as he says, and as he has told others."""
        for site, entry in self.entries():
            if isinstance(entry.deed, MergeAction):
                yield site, entry.deed, entry.inputs
        yield from ((receipt.seal.site, receipt.merged, (receipt.input,)) for _, receipt in self.receipts())

    def seals(self) -> Iterator[tuple[str, Seal]]:
        """Every seal of another site, with who holds it."""
        yield from ((holder, head) for holder, entry in self.entries() for head in entry.heads)
        yield from ((holder, receipt.seal) for holder, receipt in self.receipts())
        yield from (("the server", seal) for seal in self.told)

    def count_witnessed(self, site: str) -> int:
        """How many entries of a ledger can no longer be changed, since others hold a seal of them or of a later one."""
        entries = self.ledgers[site].entries if site in self.ledgers else ()
        held = (seal for _, seal in self.seals() if seal.site == site and seal.number <= len(entries))
        return max((seal.number for seal in held if is_same_entry(seal, entries[seal.number - 1].seal)), default=0)


def is_same_entry(seal: Seal, other: Seal) -> bool:
    """Whether two seals are of the same entry, however they were signed."""
    return replace(seal, signature="") == replace(other, signature="")


def audit(
    ledgers: Iterable[Ledger], key_ids: Mapping[str, str] | None = None, told: Iterable[Seal] = ()
) -> tuple[Evidence, tuple[Finding, ...]]:
    """The ledgers that can be believed to be their sites', and all that cannot be true together.

    Args:
        ledgers: of one run; the more sites', the more is found.
        key_ids: of each site on the operator's roster, in hex, where that is known.
        told: seals that sites have sent to the server; it can make none, and no seal of other runs counts.
    """
    found: list[Finding] = []
    believed: dict[str, Ledger] = {}
    for ledger in sorted(ledgers, key=lambda ledger: -len(ledger.entries)):
        longest = believed.get(ledger.site, ledger)
        if fault := ledger.find_fault():
            found.append(fault)
        elif ledger.hashes != longest.hashes[: len(ledger.hashes)]:
            found.append(Finding("two-histories", ledger.site, f"{ledger.site} has shown two different ledgers"))
        else:
            believed[ledger.site] = longest
    runs = {ledger.run for ledger in believed.values()}
    evidence = Evidence(believed, tuple(seal for seal in told if seal.genuine and (seal.federation, seal.run) in runs))
    for check in (
        check_histories,
        partial(check_keys, key_ids=key_ids),
        check_inputs,
        check_countersignatures,
        check_results,
    ):
        found += check(evidence)
    return evidence, tuple(found)


def check_histories(evidence: Evidence) -> Iterator[Finding]:
    """Seals that do not fit the ledger they are of, or one another; the first of each site."""
    seen: dict[tuple[str, str, int], tuple[str, Seal]] = {}
    found: dict[str, Finding] = {}
    for holder, seal in sorted(evidence.seals(), key=lambda held: held[1].number):
        site, number = seal.site, seal.number
        other, first = seen.setdefault((site, seal.key, number), (holder, seal))
        ledger = evidence.ledgers.get(site)
        if ledger is None or ledger.entries[0].seal.key != seal.key:
            if not is_same_entry(seal, first):
                text = f"{other} and {holder} hold different seals of {site}'s entry {number}: it keeps two ledgers"
                found.setdefault(site, Finding("two-histories", site, text))
        elif number > len(ledger.entries):
            text = f"{site}'s ledger ends with entry {len(ledger.entries)}, and {holder} holds a seal of entry {number}"
            found.setdefault(site, Finding("cut-off", site, f"{text}: the end is missing"))
        elif not is_same_entry(seal, ledger.entries[number - 1].seal):
            text = f"entry {number} of {site}'s ledger is not the one of which {holder} holds a seal: it was rewritten"
            found.setdefault(site, Finding("rewritten", site, text))
    yield from found.values()


def check_keys(evidence: Evidence, key_ids: Mapping[str, str] | None) -> Iterator[Finding]:
    """Sites that sign with several keys, or with one that the roster does not list for them."""
    used = defaultdict(set)
    for seal in (*(entry.seal for _, entry in evidence.entries()), *(seal for _, seal in evidence.seals())):
        used[seal.site].add(site_id(bytes.fromhex(seal.key)).hex())
    for site, ids in sorted(used.items()):
        unlisted = ids - {key_ids.get(site)} if key_ids is not None else set()
        if unlisted:
            text = f"{site} signs with key {' and '.join(sorted(unlisted))}, which the roster does not list for it"
            yield Finding("wrong-key", site, text)
        elif len(ids) > 1:
            text = f"{site} signs with keys {' and '.join(sorted(ids))}: only one of them can be its own"
            yield Finding("wrong-key", site, text)


def check_inputs(evidence: Evidence) -> Iterator[Finding]:
    """Models in merges that are not those that their sites have handed over."""
    handed = defaultdict(set)
    for site, entry in evidence.entries():
        if isinstance(entry.deed, SendAction):
            for receiver, digest in entry.deed.parcels:
                handed[site, receiver, entry.deed.round, entry.deed.attempt].add(digest)
    inputs = dict.fromkeys(
        (merger, merged.round, merged.attempt, one) for merger, merged, known in evidence.merges() for one in known
    )
    for merger, round, attempt, one in inputs:
        digests = handed[one.site, merger, round, attempt]
        if one.site != merger and one.site in evidence.ledgers and one.sha256 not in digests:
            what = f"another model of {one.site} than it" if digests else f"a model of {one.site} that it never"
            yield Finding("swapped", merger, f"in round {round} {merger} merged {what} handed over")


def check_countersignatures(evidence: Evidence) -> Iterator[Finding]:
    """Sites that have handed their model to a leader, and neither adopted the result nor gone on to another leader."""
    signed = {(site, receipt.seal) for site, receipt in evidence.receipts()}
    attempts: dict[tuple[str, int], int] = {}
    for site, entry in evidence.entries():
        attempts[site, entry.deed.round] = entry.deed.attempt  # they only grow
    for leader, entry in evidence.entries():
        if not isinstance(entry.deed, MergeAction) or entry.deed.kind != "leader":
            continue
        round, attempt = entry.deed.round, entry.deed.attempt
        for site in (one.site for one in entry.inputs if one.site in evidence.ledgers and one.site != leader):
            if (site, entry.seal) not in signed and attempts.get((site, round), 0) <= attempt:
                text = f"{site} has not countersigned what {leader} made in round {round} of its model and others'"
                yield Finding("not-countersigned", site, f"{text}: it was gone, or got something else")


def check_results(evidence: Evidence) -> Iterator[Finding]:
    """Merges for all, of which not all have the same model."""
    results: dict[tuple[int, int], str] = {}
    for leader, merged, _ in evidence.merges():
        if merged.kind == "leader":
            first = results.setdefault((merged.round, merged.attempt), merged.output)
            if first != merged.output:
                text = f"of the merge that {leader} led in round {merged.round} there are two different results"
                yield Finding("two-results", leader, text)
