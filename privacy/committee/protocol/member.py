"""The program that each of the four members runs for a job."""

from __future__ import annotations

import hashlib
import io
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from typing import BinaryIO

import numpy as np
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ....errors import AccessDenied, CorruptTransfer, FoedusError, InvalidUpdate, TooFewUpdates
from ...secagg.crypto.encoding import encode_uint
from ...secagg.crypto.keys import public_key
from ...secrets import Secret
from ..limits import count_tolerated
from ..mpc.channel import Channel, Conflict, Stopped
from ..mpc.evaluate import Section, Write, find_ranges, start_distances, start_sum, start_weighted_sum
from ..mpc.party import BITS, Party
from ..mpc.planes import as_words, unpack
from ..mpc.schedule import is_small, list_batches
from ..mpc.steps import Steps, finish, gather
from ..mpc.stored_halves import StoredHalves
from ..roster import NUM_MEMBERS
from .admission import Admission, Disagreement, StageLock
from .contribution import contribution_bytes
from .descriptor import Stage
from .header import ContributionHeader
from .job import CommitteeJob
from .quantise import MAX_HEADROOM, smallest_exponent
from .ranges import RANGE_BITS, decode_ranges, encode_ranges_record
from .report import MemberReport, Outcome
from .selection import Circuit, select, take_median, takes_median_of_buffers
from .shares import SharedUpload, derive_mask_key, list_parts, open_section, released_share
from .weights import IntegerWeights

_READ_BYTES = 1 << 20


@dataclass(frozen=True, slots=True)
class MemberKeys:
    """A member's roster key, and the private key for the exchange key in its record."""

    signer: Ed25519PrivateKey = field(repr=False)
    exchange: Secret


@dataclass(frozen=True, slots=True)
class MemberLocks:
    """A member's entries for a job's run and round, under ``CommitteeJob.lock_slot`` and ``ranges_slot``."""

    stage: StageLock
    ranges: StageLock


def run_member(
    job: CommitteeJob,
    position: int,
    channel: Channel,
    open_upload: Callable[[bytes], BinaryIO],
    keys: MemberKeys,
    locks: MemberLocks,
    out: BinaryIO,
    scratch: BinaryIO | None = None,
) -> MemberReport:
    """Verify a job and compute it with the other members. Faults of the server, a peer or a site end in a report.

    Args:
        job: The caller has verified the operator's signatures on its rosters.
        open_upload: Opens the seekable upload with the given SHA-256. This function checks and closes it.
        out: Receives the output share, which must not leave this machine unless the report says ``succeeded``.
        scratch: An empty temporary file, which a weighted rule fills with 6 bytes per value and upload. By default
            that data stays in memory.
    """
    member = _Member(job, position, channel, scratch or io.BytesIO())
    try:
        with ExitStack() as stack:
            job.verify()
            # Voting against every upload instead would let one corrupt member exclude honest sites.
            if public_key(keys.exchange) != job.records[position].exchange_key:
                raise AccessDenied("this member does not have the private key for its record in the round descriptor")
            files = [stack.enter_context(open_upload(header.sha256)) for header in job.headers]
            for header, file in zip(job.headers, files, strict=True):
                _require_intact(file, header, contribution_bytes(job.descriptor))
            report = member.run(files, keys, locks, out)
    except Disagreement as error:
        report = member.report(Outcome.CONFLICT, str(error), error.accused)
    except Conflict as error:
        report = member.report(Outcome.CONFLICT, str(error), sorted(error.dispute.suspects - {position}))
    except Stopped as error:
        peer = member.channel.awaited if error.peer is None else error.peer
        outcome = Outcome.ABORTED if error.peer is None else Outcome.TIMEOUT
        report = member.report(outcome, str(error), () if peer is None else (peer,))
        report = replace(report, step=0 if peer is None else member.channel.num_received[peer])
    except (FoedusError, OSError) as error:
        report = member.report(Outcome.REFUSED, str(error))
    return report


class _CountingChannel:
    """Records how far a member got, from which the server can tell who withheld a message."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self.num_received: Counter[int] = Counter()
        self.awaited: int | None = None

    def send(self, to: int, lane: int, data: bytes | memoryview) -> None:
        self._channel.send(to, lane, data)

    def receive(self, sender: int, lane: int) -> bytes:
        self.awaited = sender
        data = self._channel.receive(sender, lane)
        self.awaited = None
        self.num_received[sender] += 1
        return data


class _OutputShares:
    """Hashes a member's three output shares, and writes the one that it releases."""

    def __init__(self, party: Party, out: BinaryIO) -> None:
        self._released, self._out = party.shares.index(released_share(party.position)), out
        self.hashes = [hashlib.sha256() for _ in range(NUM_MEMBERS - 1)]

    def write(self, shares: list[memoryview]) -> None:
        self._out.write(shares[self._released])
        for digest, share in zip(self.hashes, shares, strict=True):
            digest.update(share)


class _Member:
    def __init__(self, job: CommitteeJob, position: int, channel: Channel, scratch: BinaryIO) -> None:
        self.channel = _CountingChannel(channel)
        self._job, self._position, self._scratch = job, position, scratch
        self._party: Party | None = None
        self._dropped: tuple[int, ...] = ()
        self._distances: tuple[int, ...] = ()
        self._weights: tuple[int, ...] = ()
        self._locked = self._lock_signature = b""

    def report(self, outcome: Outcome, reason: str = "", accused: Sequence[int] = ()) -> MemberReport:
        evidence = b"" if self._party is None else self._party.collect_evidence().to_bytes()
        report = MemberReport(self._job.digest, self._position, outcome, reason, tuple(accused), evidence=evidence)
        return replace(report, dropped=self._dropped, locked=self._locked, lock_signature=self._lock_signature)

    def run(self, files: Sequence[BinaryIO], keys: MemberKeys, locks: MemberLocks, out: BinaryIO) -> MemberReport:
        job = self._job
        admission = Admission(job, self._position, self.channel, keys.exchange, locks.stage, locks.ranges)
        agreement = admission.agree()
        self._dropped = agreement.dropped
        if job.needs_ranges and not agreement.confirms_ranges:
            outcome = Outcome.REFUSED if locks.ranges.read() is None else Outcome.ABORTED
            return self.report(outcome, "fewer than two of these members computed the job's ranges")
        try:
            job.adjust_rule(len(self._dropped))
            job.require_limits(self._dropped, agreement.unranged if job.needs_ranges else ())
        except (InvalidUpdate, TooFewUpdates) as error:
            return self.report(Outcome.TOO_FEW, str(error))
        if unrecoverable := agreement.unrecoverable:
            is_needed = all(agreement.ballots[self._position][upload] for upload in unrecoverable)
            reason = "too few of these members can open an upload that an earlier committee admitted"
            return self.report(Outcome.ABORTED if is_needed else Outcome.REFUSED, reason)
        admission.lock(agreement)
        self._locked = agreement.admission
        self._lock_signature = keys.signer.sign(job.describe_lock(self._locked))
        uploads = [self._share(index, files[index], seeds) for index, seeds in admission.repair(agreement).items()]
        job_keys = {g: key.reveal_bytes() for g, key in agreement.keys.items()}
        self._party = Party(self._position, job_keys, self.channel, job.pace)
        output = _OutputShares(self._party, out)
        sections = [open_section(part, uploads, self._party) for part in list_parts(job.descriptor)]
        if job.descriptor.is_weighted and job.descriptor.stage is Stage.UPDATE:
            for index in range(len(job.descriptor.group_slices)):
                sections[index] = replace(sections[index], halves=StoredHalves(self._scratch))
        if job.descriptor.stage is Stage.RANGES:
            self._find_ranges(self._party, sections[0], len(uploads), output, locks.ranges)
        else:
            self._apply_rule(self._party, admission, sections, len(uploads), output)
        admission.finish()
        digests = tuple(digest.digest() for digest in output.hashes)
        report = self.report(Outcome.DONE)
        return replace(report, distances=self._distances, share_digests=digests, weights=self._weights)

    def _share(self, index: int, file: BinaryIO, seeds: Mapping[int, Secret]) -> SharedUpload:
        digest, site = self._job.descriptor.digest, self._job.headers[index].site
        keys = {candidate: derive_mask_key(digest, site, candidate, seed) for candidate, seed in seeds.items()}
        return SharedUpload(file, keys, self._job.members)

    def _find_ranges(self, party: Party, codes: Section, count: int, output: _OutputShares, lock: StageLock) -> None:
        job = self._job
        f = job.adjust_rule(len(self._dropped)).rule.f
        rank = count_tolerated(job.descriptor.aggregator, count + job.num_missing) if f is None else f
        blocks: list[list[memoryview]] = []
        find_ranges(party, codes, range(count), rank, MAX_HEADROOM, blocks.append)
        shares = [memoryview(b"".join(parts)) for parts in zip(*blocks, strict=True)]
        output.write(shares)
        lock.bind(self._open_ranges(party, shares))

    def _apply_rule(
        self, party: Party, admission: Admission, sections: Sequence[Section], count: int, output: _OutputShares
    ) -> None:
        """Write the result of each section. A small median of the buffers runs beside all other steps."""
        job, (*groups, buffers) = self._job, sections
        num_rows = count + job.num_missing
        is_early = takes_median_of_buffers(job.descriptor.aggregator) and is_small(buffers.num_values, num_rows)

        def combine() -> Steps[None]:
            self._distances = yield from self._reveal_distances(party, groups, count)
            selection = select(job, self._dropped, self._distances)
            self._weights, checks = selection.integers, []
            if self._weights:
                encoded = b"".join(encode_uint(weight, 4) for weight in self._weights)
                party.bind_pads(encoded)
                checks.append(admission.confirm_weights(encoded))
            circuits = (*selection.trainable, selection.buffers)
            sums = _combine(party, groups if is_early else sections, circuits, num_rows, output)
            # No step with the new pads may be received before the check, so it comes first in both ``gather`` calls.
            yield from gather([*checks, sums])

        held: list[list[memoryview]] = []
        early = [_evaluate(party, buffers, take_median(count), held.append)] if is_early else []
        finish(gather([combine(), *early]))
        for shares in held:
            output.write(shares)

    def _reveal_distances(self, party: Party, groups: Sequence[Section], count: int) -> Steps[tuple[int, ...]]:
        """Return ``MemberReport.distances``."""
        descriptor = self._job.descriptor
        if not descriptor.uses_distances or descriptor.exponents is None:
            return ()
        rows, computations = range(count + descriptor.uses_norms), []  # the row after the uploads is zero
        for section, tensors in zip(groups, descriptor.group_slices, strict=True):
            sizes, exponents = descriptor.trainable_sizes[tensors], descriptor.exponents[tensors]
            floor = smallest_exponent(sizes, exponents)
            shifts = [exponent - floor if size else 0 for size, exponent in zip(sizes, exponents, strict=True)]
            computations.append(start_distances(party, section, rows, sizes, shifts, has_origin=descriptor.uses_norms))
        distances = []
        for batch in list_batches([section.num_values for section in groups], len(rows)):
            for squared_NN in (yield from gather([computations[index] for index in batch])):
                distances += squared_NN[np.triu_indices(len(rows), 1)].tolist()
        return tuple(distances)

    def _open_ranges(self, party: Party, shares: Sequence[memoryview]) -> bytes:
        """Reveal the ranges to all members, and return the record to store."""
        job = self._job
        packed = finish(party.reveal(np.stack([as_words(share) for share in shares]), BITS))
        assert packed is not None  # noqa: S101  (it is opened to everyone)
        ranges = decode_ranges(job.descriptor, unpack(packed, RANGE_BITS, len(job.descriptor.sizes)).tolist(), ())
        sites = [header.site for index, header in enumerate(job.headers) if index not in self._dropped]
        return encode_ranges_record(job.descriptor, ranges.exponents, sites)


def _combine(
    party: Party, sections: Sequence[Section], circuits: Sequence[Circuit], num_rows: int, output: _OutputShares
) -> Steps[None]:
    for first, *small in list_batches([section.num_values for section in sections], num_rows):
        # The output has the order of the sections, so the small ones hold theirs back.
        held: dict[int, list[list[memoryview]]] = {index: [] for index in small}
        others = [_evaluate(party, sections[index], circuits[index], held[index].append) for index in small]
        yield from gather([_evaluate(party, sections[first], circuits[first], output.write), *others])
        for blocks in held.values():
            for shares in blocks:
                output.write(shares)


def _evaluate(party: Party, section: Section, circuit: Circuit, write: Write) -> Steps[None]:
    if not section.num_values:
        return
    if isinstance(circuit, IntegerWeights):
        yield from start_weighted_sum(party, section, circuit.integers, write)
    else:
        yield from start_sum(party, section, circuit.taken, circuit.statistic, write)


def _require_intact(file: BinaryIO, header: ContributionHeader, size: int) -> None:
    """Check an upload against its signed header. Honest members with different bytes could leak secret bits."""
    digest, num_read = hashlib.sha256(), 0
    while num_read <= size and (chunk := file.read(_READ_BYTES)):
        digest.update(chunk)
        num_read += len(chunk)
    if num_read != size or digest.digest() != header.sha256:
        raise CorruptTransfer(f"the upload of site {header.site.hex()} does not match its signed header")
