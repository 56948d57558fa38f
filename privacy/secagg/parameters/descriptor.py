"""Public parameters of a session (one attempt at secure aggregation). Their hash is the session id."""

from __future__ import annotations

import hashlib
import math
from dataclasses import dataclass
from enum import IntEnum

from ....errors import ConfigError
from ..abort import AbortCode, abort
from ..crypto.encoding import (
    DIGEST_BYTES,
    MAX_TEXT_BYTES,
    SITE_ID_BYTES,
    Reader,
    encode_float,
    encode_list,
    encode_text,
    encode_uint,
)
from ..crypto.keys import PROTOCOL
from ..crypto.prg import Ring, Suite
from ..crypto.quantise import MAX_STEPS, fits_ring
from .fixed_point import FixedPoint
from .narrow_words import NarrowWords, Ranges
from .thresholds import majority, share_threshold

VERSION = 1
STALE_VERSION = 2  # adds staleness weights
FIXED_POINT_VERSION = 3  # adds the fixed-point format
NARROW_VERSION = 4  # adds narrow words
FRESH_WEIGHT = 1024  # staleness weight of an update trained from the newest model
MAX_SITES = 10_000
INTEGER_SUM = "sum"  # rule name of sessions that sum integers, as federated analytics does
GRADIENT_SUM = "gradient-sum"  # rule name of sessions that sum clipped gradients with shared noise
SHARED_NOISE_TRAILER = 3  # words after the values of such a session: two weights and the number of examples
NUM_DEADLINES = 5  # for Keys, Shares, Masked, Ack, Unmask
RESERVED_BYTES = 22


class Mode(IntEnum):
    """Secure aggregation mode. Sites join only ``MASKS``; the other numbers occur in stored records."""

    MASKS = 1  # pairwise masking: the server learns one sum
    GROUPS = 2
    SKETCH = 3
    SHARES = 4


class Noise(IntEnum):
    """Distribution of the noise that each site adds for distributed DP."""

    NONE = 0
    SKELLAM = 1
    DISCRETE_GAUSSIAN = 2


@dataclass(frozen=True, slots=True, kw_only=True)
class SessionDescriptor:
    """Parameters that the server proposes for a session. Each site checks them against its ``SumPolicy``.

    Attributes:
        suite: the PRG cipher.
        federation: the federation's name.
        run: the run's name.
        round: the round, from 0.
        attempt: starts at 1 and increases when a round is retried.
        mode: the secure aggregation mode.
        roster_digest: SHA-256 of the signed roster.
        participants: the ids of the invited sites, sorted and distinct.
        num_coordinates: length of the update.
        layout_digest: SHA-256 of the tensors' names, shapes and order.
        model_digest: SHA-256 of the model that the sites start from.
        config_digest: SHA-256 of the run's configuration for the sites.
        ring: the ring in which vectors are summed.
        clip_norm: C, the L2 bound on each update. With the rule "sum", the largest magnitude of an input integer.
            With the rule "gradient-sum" it is 1, and unused.
        scale: s, quantisation steps per unit; 1 with the rules "sum" and "gradient-sum".
        weighted: whether each update is multiplied by an integer weight, which is also summed. Sites require
            ``fixed_point`` for this.
        degree: k, the number of neighbours in the masking graph; 0 for the complete graph.
        threshold: t, the Shamir threshold if every participant sends keys.
        dropouts: D, the number of tolerated dropouts.
        colluders: c, the number of sites that may collude with the server.
        rule: the name of the aggregation rule.
        min_sites: minimum number of sites in any phase.
        min_survivors: minimum number of sites in a sum.
        deadlines_seconds: deadlines of the Keys, Shares, Masked, Ack and Unmask phases.
        reserved: unused, but part of the session id. It is zero except in stored records.
        noise: the distribution of each site's noise.
        noise_multiplier: z, the standard deviation of the sum's noise divided by the clip norm; 0 without noise.
        staleness: each participant's staleness weight in 1024ths; empty if all start from the session's model.
        fixed_point: format of the masked vectors. If None, unweighted updates are clipped and rounded to words of
            ``ring``, as distributed and central DP need.
        narrow: if set, the sites agree on ranges before they mask, and use these words instead if that succeeds.

    Raises:
        ConfigError: a field is out of range. Privacy conditions are checked by ``SumPolicy``, not here.
    """

    suite: Suite
    federation: str
    run: str
    round: int
    attempt: int
    mode: Mode
    roster_digest: bytes
    participants: tuple[bytes, ...]
    num_coordinates: int
    layout_digest: bytes
    model_digest: bytes
    config_digest: bytes
    ring: Ring
    clip_norm: float
    scale: float
    weighted: bool
    degree: int
    threshold: int
    dropouts: int
    colluders: int
    rule: str
    min_sites: int
    min_survivors: int
    deadlines_seconds: tuple[int, ...]
    reserved: bytes = bytes(RESERVED_BYTES)
    noise: Noise = Noise.NONE
    noise_multiplier: float = 0.0
    staleness: tuple[int, ...] = ()
    fixed_point: FixedPoint | None = None
    narrow: NarrowWords | None = None

    def __post_init__(self) -> None:
        sites = self.participants
        counts = (self.degree, self.threshold, self.dropouts, self.colluders, self.min_sites, self.min_survivors)
        digests = (self.roster_digest, self.layout_digest, self.model_digest, self.config_digest)
        for wrong, reason in (
            (list(sites) != sorted(set(sites)), "the participants are not sorted, or one is named twice"),
            (any(len(site) != SITE_ID_BYTES for site in sites), "a participant's id is not 16 bytes long"),
            (not 1 <= len(sites) <= MAX_SITES, f"there are {len(sites)} participants, expected 1 to {MAX_SITES}"),
            (any(len(digest) != DIGEST_BYTES for digest in digests), "a digest is not 32 bytes long"),
            (not 0 <= self.round < 2**63, f"the round is {self.round}, expected 0 to 2^63 - 1"),
            (not 1 <= self.attempt < 2**32, f"the attempt is {self.attempt}, expected 1 or more"),
            (
                any(not 0 <= count < 2**32 for count in (*counts, *self.deadlines_seconds)),
                "a site count, threshold or deadline is out of range",
            ),
            (
                any(len(name.encode()) > MAX_TEXT_BYTES for name in (self.federation, self.run, self.rule)),
                f"a name is longer than {MAX_TEXT_BYTES} bytes",
            ),
            (
                not 1 <= self.num_coordinates < 2**40,
                f"the update has {self.num_coordinates} coordinates, expected 1 to 2^40 - 1",
            ),
            (
                not (math.isfinite(self.clip_norm) and self.clip_norm > 0),
                f"the clip norm is {self.clip_norm}, expected a positive number",
            ),
            (
                not (math.isfinite(self.scale) and self.scale > 0),
                f"the scale is {self.scale}, expected a positive number",
            ),
            (
                self.degree % 2 == 1,
                f"the masking graph's degree {self.degree} is odd, expected an even number of neighbours",
            ),
            (
                not (math.isfinite(self.noise_multiplier) and self.noise_multiplier >= 0),
                f"the noise multiplier is {self.noise_multiplier}, expected 0 or more",
            ),
            (
                (self.noise is Noise.NONE) != (self.noise_multiplier == 0),
                f"the noise is {self.noise.name.lower()}, but its multiplier is {self.noise_multiplier}",
            ),
            (
                len(self.staleness) not in (0, len(sites))
                or any(not 1 <= part <= FRESH_WEIGHT for part in self.staleness),
                f"each site needs a staleness weight from 1 to {FRESH_WEIGHT}",
            ),
            (bool(self.staleness) and self.whole, "staleness weights are only for model updates"),
            (len(self.reserved) != RESERVED_BYTES, f"expected {RESERVED_BYTES} reserved bytes"),
            (len(self.deadlines_seconds) != NUM_DEADLINES, f"expected {NUM_DEADLINES} deadlines"),
            (
                self.fixed_point is not None and (self.noise is not Noise.NONE or self.whole),
                "the fixed-point format is only for updates without noise",
            ),
            (
                self.fixed_point is not None and self.fixed_point.ring is not self.ring,
                "the integer width does not match the fixed-point format",
            ),
            (
                self.narrow is not None and (self.fixed_point is None or self.degree > 0),
                "narrow words need the fixed-point format, on the complete graph",
            ),
            (
                self.narrow is not None
                and (sum(self.narrow.tensor_sizes) != self.num_coordinates or not self.narrow.count_steps(len(sites))),
                "the narrow words do not fit the update or the number of sites",
            ),
            (
                self.shares_noise
                and (
                    (self.ring, self.noise) != (Ring.W64, Noise.NONE)
                    or bool(self.weighted or self.staleness or self.fixed_point)
                ),
                "shared noise needs one masked sum of 64-bit integers, without weights or other noise",
            ),
        ):
            if wrong:
                raise ConfigError(f"invalid secure aggregation parameters: {reason}")
        if self.fixed_point is None and self.scale * self.clip_norm > MAX_STEPS:
            raise ConfigError(f"invalid secure aggregation parameters: scale times clip norm is above {MAX_STEPS}")

    @property
    def num_sites(self) -> int:
        """Number of participants, n."""
        return len(self.participants)

    @property
    def num_words(self) -> int:
        """Length of a masked vector, including any weight or trailer."""
        if self.fixed_point is not None:
            return self.fixed_point.count_words(self.num_coordinates)
        if self.shares_noise:
            return self.num_coordinates + SHARED_NOISE_TRAILER
        return self.num_coordinates + self.weighted

    def count_words(self, ranges: Ranges) -> int:
        """Return ``num_words``, or the length of a vector of narrow words if the sites have agreed on ranges."""
        if self.fixed_point is None or self.narrow is None or not ranges:
            return self.num_words
        return self.narrow.update_bytes // self.ring.word_bytes + self.fixed_point.count_words(0)

    @property
    def num_buffers(self) -> int:
        """Floating buffer values that are averaged along with the update."""
        return self.fixed_point.num_buffers if self.fixed_point else 0

    @property
    def num_values(self) -> int:
        """Values that a site contributes: its update, then its floating buffers."""
        return self.num_coordinates + self.num_buffers

    @property
    def version(self) -> int:
        """Lowest descriptor version that can express this session."""
        if self.narrow is not None:
            return NARROW_VERSION
        return FIXED_POINT_VERSION if self.fixed_point else STALE_VERSION if self.staleness else VERSION

    def discount(self, site: bytes) -> float:
        """Return the staleness factor, at most 1, that a participant applies before quantising its update."""
        return self.staleness[self.participants.index(site)] / FRESH_WEIGHT if self.staleness else 1.0

    @property
    def max_weight(self) -> int:
        """Cap on a site's example weight."""
        return self.fixed_point.max_weight if self.weighted and self.fixed_point else 1

    @property
    def has_equal_weights(self) -> bool:
        """Whether example weights and staleness weights are the same for all sites that follow the protocol."""
        return self.max_weight == 1 and len(set(self.staleness)) <= 1

    @property
    def needed_acks(self) -> int:
        """Quorum of the consistency check. It counts all participants, so it relies on no list from the server."""
        return majority(self.num_sites, self.colluders)

    @property
    def needed_survivors(self) -> int:
        """Minimum number of sites in the sum."""
        return max(self.min_sites, self.min_survivors)

    def share_threshold(self, num_sites: int) -> int:
        """Return the Shamir threshold t if ``num_sites`` sites sent keys."""
        return share_threshold(num_sites, self.colluders, self.degree)

    @property
    def whole(self) -> bool:
        """Whether the sites send int64 counters instead of float32 updates."""
        return self.rule == INTEGER_SUM

    @property
    def shares_noise(self) -> bool:
        """Whether the sites send clipped gradient sums, each with a share of DP-SGD's noise; see ``shared_noise``."""
        return self.rule == GRADIENT_SUM

    @property
    def honest_survivors(self) -> int:
        """Minimum number of survivors whose noise the server does not know."""
        return self.needed_survivors - self.colluders

    @property
    def fits(self) -> bool:
        """Whether the sum of all participants, with their noise, cannot wrap around."""
        if self.fixed_point is not None or self.shares_noise:
            return True  # each site keeps within its share of the ring
        noise = self.noise_multiplier * self.scale * self.clip_norm  # of the honest survivors
        noise *= math.sqrt(self.num_sites / max(self.honest_survivors, 1))
        return fits_ring(self.ring, self.num_sites, self.scale, self.clip_norm, noise_deviation=noise)

    @property
    def sid(self) -> bytes:
        """Session id: SHA-256("fl-sa/v1/sid" ‖ descriptor)."""
        return hashlib.sha256(PROTOCOL + b"sid" + self.to_bytes()).digest()

    def to_bytes(self) -> bytes:
        """Encode the version, then every field in declaration order; see ``crypto.encoding``."""
        return b"".join(
            (
                encode_uint(self.version, 2),
                encode_uint(self.suite, 1),
                encode_text(self.federation),
                encode_text(self.run),
                encode_uint(self.round, 8),
                encode_uint(self.attempt, 4),
                encode_uint(self.mode, 1),
                self.roster_digest,
                encode_list(self.participants),
                encode_uint(self.num_coordinates, 8),
                self.layout_digest + self.model_digest + self.config_digest,
                encode_uint(self.ring, 1),
                encode_float(self.clip_norm),
                encode_float(self.scale),
                encode_uint(self.weighted, 1),
                encode_uint(self.degree, 4),
                encode_uint(self.threshold, 4),
                encode_uint(self.dropouts, 4),
                encode_uint(self.colluders, 4),
                encode_text(self.rule),
                encode_uint(self.min_sites, 4),
                encode_uint(self.min_survivors, 4),
                encode_list(encode_uint(seconds, 4) for seconds in self.deadlines_seconds),
                self.reserved,
                encode_uint(self.noise, 1),
                encode_float(self.noise_multiplier),
                encode_list(encode_uint(part, 2) for part in self.staleness) if self.version >= STALE_VERSION else b"",
                _write_fixed_point(self.fixed_point) if self.fixed_point else b"",
                _write_narrow_words(self.narrow) if self.narrow else b"",
            )
        )

    @staticmethod
    def from_bytes(data: bytes) -> SessionDescriptor:
        """Decode a descriptor.

        Raises:
            SecureSumFailed: "bad-message"; "policy" for an unknown version, suite, mode or ring, or an invalid field.
        """
        reader = Reader(data, "the secure aggregation parameter block")
        try:
            if (version := reader.number(2)) not in range(VERSION, NARROW_VERSION + 1):
                reason = (
                    f"the secure aggregation session uses protocol version {version}, expected {VERSION} to "
                    f"{NARROW_VERSION}"
                )
                raise abort(AbortCode.POLICY, reason)
            return _read(reader, version)
        except (ConfigError, ValueError) as error:
            raise abort(AbortCode.POLICY, str(error)) from None


def _read(reader: Reader, version: int) -> SessionDescriptor:
    found = SessionDescriptor(
        suite=Suite(reader.number(1)),
        federation=reader.text(),
        run=reader.text(),
        round=reader.number(8),
        attempt=reader.number(4),
        mode=Mode(reader.number(1)),
        roster_digest=reader.take(DIGEST_BYTES),
        participants=tuple(reader.take(SITE_ID_BYTES) for _ in range(reader.count(SITE_ID_BYTES))),
        num_coordinates=reader.number(8),
        layout_digest=reader.take(DIGEST_BYTES),
        model_digest=reader.take(DIGEST_BYTES),
        config_digest=reader.take(DIGEST_BYTES),
        ring=Ring(reader.number(1)),
        clip_norm=reader.real(),
        scale=reader.real(),
        weighted=_to_flag(reader.number(1)),
        degree=reader.number(4),
        threshold=reader.number(4),
        dropouts=reader.number(4),
        colluders=reader.number(4),
        rule=reader.text(),
        min_sites=reader.number(4),
        min_survivors=reader.number(4),
        deadlines_seconds=tuple(reader.number(4) for _ in range(reader.count(4))),
        reserved=reader.take(RESERVED_BYTES),
        noise=Noise(reader.number(1)),
        noise_multiplier=reader.real(),
        staleness=tuple(reader.number(2) for _ in range(reader.count(2))) if version >= STALE_VERSION else (),
        fixed_point=_read_fixed_point(reader) if version >= FIXED_POINT_VERSION else None,
        narrow=_read_narrow_words(reader) if version >= NARROW_VERSION else None,
    )
    reader.end()
    return found


def _write_fixed_point(form: FixedPoint) -> bytes:
    return (
        encode_uint(form.bits, 1)
        + encode_uint(form.max_weight, 8)
        + encode_uint(form.num_buffers, 8)
        + encode_uint(form.clips, 1)
    )


def _read_fixed_point(reader: Reader) -> FixedPoint:
    return FixedPoint(
        bits=reader.number(1),
        max_weight=reader.number(8),
        num_buffers=reader.number(8),
        clips=_to_flag(reader.number(1)),
    )


def _write_narrow_words(narrow: NarrowWords) -> bytes:
    sizes = encode_list(encode_uint(size, 8) for size in narrow.tensor_sizes)
    return encode_uint(narrow.bits, 1) + sizes + encode_uint(narrow.error_feedback, 1)


def _read_narrow_words(reader: Reader) -> NarrowWords:
    return NarrowWords(
        bits=reader.number(1),
        tensor_sizes=tuple(reader.number(8) for _ in range(reader.count(8))),
        error_feedback=_to_flag(reader.number(1)),
    )


def _to_flag(value: int) -> bool:
    if value > 1:
        raise abort(AbortCode.BAD_MESSAGE, f"a boolean secure aggregation parameter is {value}, expected 0 or 1")
    return value == 1
