"""A member's report on a job, for the server. A report contains no secrets."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final

from ...secagg.crypto.encoding import DIGEST_BYTES, Reader, encode_list, encode_uint
from ...secagg.crypto.signing import SIGNATURE_BYTES
from ..mpc.blame import MAX_EVIDENCE_BYTES
from ..roster import NUM_MEMBERS
from .descriptor import MAX_GROUPS, MAX_UPLOADS
from .encoding import decoding, encode_blob, encode_indices, read_blob, read_count, read_indices

_MAX_REASON_CHARACTERS: Final = 300
_MAX_WEIGHTS: Final = MAX_GROUPS * MAX_UPLOADS
_MAX_DISTANCES: Final = MAX_GROUPS * MAX_UPLOADS * (MAX_UPLOADS + 1) // 2
MAX_REPORT_BYTES: Final = 8 * _MAX_DISTANCES + 4 * _MAX_WEIGHTS + MAX_EVIDENCE_BYTES + (4 << 10)


class Outcome(IntEnum):
    """The outcome of a job for one member."""

    DONE = 1
    CONFLICT = 2  # a check failed, so one of the accused members cheated
    TIMEOUT = 3  # an expected message did not arrive
    ABORTED = 4  # the server ended the job
    REFUSED = 5  # the member cannot or will not compute this job
    TOO_FEW = 6  # too few uploads were admitted


@dataclass(frozen=True, slots=True)
class MemberReport:
    """The end of a job, as one member saw it. A corrupt member may report anything.

    Attributes:
        reason: Cause of a failure, for logs.
        accused: After a conflict, the positions of which one must have cheated. After a timeout or an abort, the
            position for which the member was waiting, if any.
        step: After a timeout or an abort, the number of messages that it had received from that position.
        evidence: The encoded ``mpc.blame.Evidence``, which narrows a conflict in the computation to two members.
        dropped: Indices into ``job.headers`` of the uploads that were not admitted.
        distances: For a distance rule, the squared distances between admitted uploads i < j, in row-major order.
            With clipping, the origin follows the last upload. Groups of tensors follow each other.
        share_digests: SHA-256 of the member's three output shares, in ascending order of their indices.
        locked: The admission to which the member locked the stage in this job, or b"".
        lock_signature: The member's signature on ``CommitteeJob.describe_lock`` of that admission.
        weights: For a weighted rule, the integer weight of each admitted upload, group by group.
    """

    job_digest: bytes
    position: int
    outcome: Outcome
    reason: str = ""
    accused: tuple[int, ...] = ()
    step: int = 0
    evidence: bytes = field(default=b"", repr=False)
    dropped: tuple[int, ...] = ()
    distances: tuple[int, ...] = field(default=(), repr=False)
    share_digests: tuple[bytes, ...] = field(default=(), repr=False)
    locked: bytes = b""
    lock_signature: bytes = field(default=b"", repr=False)
    weights: tuple[int, ...] = field(default=(), repr=False)

    def __post_init__(self) -> None:
        printable = "".join(c if c.isprintable() else " " for c in self.reason[:_MAX_REASON_CHARACTERS])
        object.__setattr__(self, "reason", printable)

    @property
    def succeeded(self) -> bool:
        """Whether the member finished and wrote its output share."""
        return self.outcome is Outcome.DONE

    def to_bytes(self) -> bytes:
        """Encode the fields in order. Empty ``weights`` are omitted, and others imply a signature."""
        weighted = encode_list(encode_uint(weight, 4) for weight in self.weights)
        return b"".join(
            (
                self.job_digest + encode_uint(self.position, 1) + encode_uint(self.outcome, 1),
                encode_blob(self.reason.encode()) + encode_indices(self.accused),
                encode_uint(self.step, 8) + encode_blob(self.evidence),
                encode_list(encode_uint(index, 2) for index in self.dropped),
                encode_list(encode_uint(distance, 8) for distance in self.distances),
                encode_list(self.share_digests) + encode_blob(self.locked) + self.lock_signature,
                weighted if self.weights else b"",
            )
        )

    @staticmethod
    def from_bytes(data: bytes) -> MemberReport:
        """Decode a report, or raise ``ProtocolError``."""
        with decoding(data, "a member's report", MAX_REPORT_BYTES) as reader:
            return MemberReport(
                job_digest=reader.take(DIGEST_BYTES),
                position=reader.number(1),
                outcome=Outcome(reader.number(1)),
                reason=read_blob(reader, 4 * _MAX_REASON_CHARACTERS).decode(),
                accused=read_indices(reader, NUM_MEMBERS),
                step=reader.number(8),
                evidence=read_blob(reader, MAX_EVIDENCE_BYTES),
                dropped=tuple(reader.number(2) for _ in range(read_count(reader, MAX_UPLOADS))),
                distances=tuple(reader.number(8) for _ in range(read_count(reader, _MAX_DISTANCES))),
                share_digests=tuple(reader.take(DIGEST_BYTES) for _ in range(read_count(reader, NUM_MEMBERS - 1))),
                locked=read_blob(reader, MAX_UPLOADS),
                lock_signature=b"" if reader.at_end else reader.take(SIGNATURE_BYTES),
                weights=_read_weights(reader),
            )


def _read_weights(reader: Reader) -> tuple[int, ...]:
    return () if reader.at_end else tuple(reader.number(4) for _ in range(read_count(reader, _MAX_WEIGHTS)))
