"""Cross-checks between the sites' signed records of a gossip run (see docs/design/merge-ledger.md).

A site can sign anything in its own ledger. But its peers record the same transfers and keep its signed hashes, so it
cannot rewrite its history alone without a contradiction.
An entry's ``deed`` is the recorded action, and its ``seal`` the signed head of the ledger up to that entry.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial

from ..secagg.crypto.signing import site_id
from .entries import AdoptAction, Entry, MergeAction, MergeInput, MergeReceipt, Seal, SendAction
from .ledger import Ledger, LedgerFinding


@dataclass(frozen=True, slots=True)
class Evidence:
    """Verified ledgers by site, and in ``reported`` the signed heads that sites reported to the server."""

    ledgers: Mapping[str, Ledger]
    reported: tuple[Seal, ...] = ()

    def entries(self) -> Iterator[tuple[str, Entry]]:
        """Iterate over all entries, each with its site."""
        return ((site, entry) for site, ledger in self.ledgers.items() for entry in ledger.entries)

    def receipts(self) -> Iterator[tuple[str, MergeReceipt]]:
        """Iterate over all receipts, each with the site that countersigned it."""
        return ((site, entry.deed.receipt) for site, entry in self.entries() if isinstance(entry.deed, AdoptAction))

    def merges(self) -> Iterator[tuple[str, MergeAction, tuple[MergeInput, ...]]]:
        """Yield (merging site, merge, known inputs), both from that site's ledger and from its receipts."""
        for site, entry in self.entries():
            if isinstance(entry.deed, MergeAction):
                yield site, entry.deed, entry.inputs
        yield from ((receipt.seal.site, receipt.merged, (receipt.input,)) for _, receipt in self.receipts())

    def seals(self) -> Iterator[tuple[str, Seal]]:
        """Yield every signed head that a peer or the server holds, with its holder."""
        yield from ((holder, head) for holder, entry in self.entries() for head in entry.heads)
        yield from ((holder, receipt.seal) for holder, receipt in self.receipts())
        yield from (("the server", seal) for seal in self.reported)

    def count_witnessed(self, site: str) -> int:
        """Return how many of a site's entries are confirmed by a signed head that another party holds."""
        entries = self.ledgers[site].entries if site in self.ledgers else ()
        held = (seal for _, seal in self.seals() if seal.site == site and seal.number <= len(entries))
        return max((seal.number for seal in held if is_same_entry(seal, entries[seal.number - 1].seal)), default=0)


def is_same_entry(seal: Seal, other: Seal) -> bool:
    """Return whether two signed heads are equal apart from their signatures."""
    return replace(seal, signature="") == replace(other, signature="")


def audit(
    ledgers: Iterable[Ledger], key_ids: Mapping[str, str] | None = None, told: Iterable[Seal] = ()
) -> tuple[Evidence, tuple[LedgerFinding, ...]]:
    """Verify and cross-check merge ledgers. Return the authentic ones and all inconsistencies.

    Args:
        ledgers: Ledgers of one run. More ledgers reveal more faults.
        key_ids: Hex key ID of each site on the roster, if known.
        told: Signed heads that sites reported to the server. Forged heads and those of other runs are ignored.
    """
    findings: list[LedgerFinding] = []
    verified: dict[str, Ledger] = {}
    for ledger in sorted(ledgers, key=lambda ledger: -len(ledger.entries)):
        longest = verified.get(ledger.site, ledger)
        if fault := ledger.find_fault():
            findings.append(fault)
        elif ledger.hashes != longest.hashes[: len(ledger.hashes)]:
            findings.append(
                LedgerFinding("two-histories", ledger.site, f"{ledger.site} presented two different ledgers")
            )
        else:
            verified[ledger.site] = longest
    runs = {ledger.run for ledger in verified.values()}
    evidence = Evidence(verified, tuple(seal for seal in told if seal.genuine and (seal.federation, seal.run) in runs))
    for check in (
        check_histories,
        partial(check_keys, key_ids=key_ids),
        check_inputs,
        check_countersignatures,
        check_results,
    ):
        findings += check(evidence)
    return evidence, tuple(findings)


def check_histories(evidence: Evidence) -> Iterator[LedgerFinding]:
    """Report each site's first signed head that contradicts its ledger or another head."""
    seen: dict[tuple[str, str, int], tuple[str, Seal]] = {}
    findings: dict[str, LedgerFinding] = {}
    for holder, seal in sorted(evidence.seals(), key=lambda held: held[1].number):
        site, number = seal.site, seal.number
        other, first = seen.setdefault((site, seal.key, number), (holder, seal))
        ledger = evidence.ledgers.get(site)
        if ledger is None or ledger.entries[0].seal.key != seal.key:
            if not is_same_entry(seal, first):
                text = f"{other} and {holder} hold different signed hashes for entry {number} of {site}'s ledger"
                findings.setdefault(site, LedgerFinding("two-histories", site, text))
        elif number > len(ledger.entries):
            text = (
                f"{site}'s ledger ends with entry {len(ledger.entries)}, but {holder} holds its signed hash of entry "
                f"{number}"
            )
            findings.setdefault(site, LedgerFinding("cut-off", site, f"{text}: the end is missing"))
        elif not is_same_entry(seal, ledger.entries[number - 1].seal):
            text = (
                f"entry {number} of {site}'s ledger was rewritten: it contradicts the signed hash that {holder} holds"
            )
            findings.setdefault(site, LedgerFinding("rewritten", site, text))
    yield from findings.values()


def check_keys(evidence: Evidence, key_ids: Mapping[str, str] | None) -> Iterator[LedgerFinding]:
    """Report sites that sign with several keys, or with a key that the roster does not list for them."""
    used = defaultdict(set)
    for seal in (*(entry.seal for _, entry in evidence.entries()), *(seal for _, seal in evidence.seals())):
        used[seal.site].add(site_id(bytes.fromhex(seal.key)).hex())
    for site, ids in sorted(used.items()):
        unlisted = ids - {key_ids.get(site)} if key_ids is not None else set()
        if unlisted:
            text = f"{site} signs with key {' and '.join(sorted(unlisted))}, which the roster does not list for it"
            yield LedgerFinding("wrong-key", site, text)
        elif len(ids) > 1:
            text = f"{site} signs with keys {' and '.join(sorted(ids))}: only one of them can be its own"
            yield LedgerFinding("wrong-key", site, text)


def check_inputs(evidence: Evidence) -> Iterator[LedgerFinding]:
    """Report merge inputs that differ from the models that their sites sent."""
    sent = defaultdict(set)
    for site, entry in evidence.entries():
        if isinstance(entry.deed, SendAction):
            for receiver, digest in entry.deed.parcels:  # one per message sent
                sent[site, receiver, entry.deed.round, entry.deed.attempt].add(digest)
    inputs = dict.fromkeys(
        (merger, merged.round, merged.attempt, one) for merger, merged, known in evidence.merges() for one in known
    )
    for merger, round, attempt, one in inputs:
        digests = sent[one.site, merger, round, attempt]
        if one.site != merger and one.site in evidence.ledgers and one.sha256 not in digests:
            what = f"a different model than {one.site}" if digests else f"a model of {one.site} that it never"
            yield LedgerFinding("swapped", merger, f"in round {round} {merger} merged {what} sent")


def check_countersignatures(evidence: Evidence) -> Iterator[LedgerFinding]:
    """Report sites that sent a model to a leader, but neither adopted the result nor began another attempt."""
    signed = {(site, receipt.seal) for site, receipt in evidence.receipts()}
    attempts: dict[tuple[str, int], int] = {}
    for site, entry in evidence.entries():
        attempts[site, entry.deed.round] = entry.deed.attempt  # attempts only increase, so the last is the highest
    for leader, entry in evidence.entries():
        if not isinstance(entry.deed, MergeAction) or entry.deed.kind != "leader":
            continue
        round, attempt = entry.deed.round, entry.deed.attempt
        for site in (one.site for one in entry.inputs if one.site in evidence.ledgers and one.site != leader):
            if (site, entry.seal) not in signed and attempts.get((site, round), 0) <= attempt:
                text = f"{site} has not countersigned the merge that {leader} led in round {round}"
                yield LedgerFinding("not-countersigned", site, f"{text}: it was offline or received a different result")


def check_results(evidence: Evidence) -> Iterator[LedgerFinding]:
    """Report global merges that have more than one result."""
    results: dict[tuple[int, int], str] = {}
    for leader, merged, _ in evidence.merges():
        if merged.kind == "leader":
            first = results.setdefault((merged.round, merged.attempt), merged.output)
            if first != merged.output:
                text = f"the merge that {leader} led in round {merged.round} has two different results"
                yield LedgerFinding("two-results", leader, text)
