"""The bounds that ``messages`` declares on its fields, and the limits that senders need too.

A ``require_`` function returns its input or raises ``ProtocolError``, in which ``what`` names the field.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Mapping, Sequence, Sized
from typing import Annotated

from ..errors import MessageTooLarge, ProtocolError
from ..metrics.layout import MAX_TEXT_LENGTH
from ..metrics.reported import is_valid_name
from ..plan import EvaluationPrivacy
from .fields import Check, Codec

MAX_OMITTED, MAX_OMISSION_CODE = 64, 32
MAX_ROUND = 1_000_000  # highest round number
MAX_PATCHES = 8  # patches that an assignment lists, and so the most rounds that a site can catch up on by patches
MAX_TASKS = 256  # tasks that one site offers
MAX_REASON_LENGTH = 500  # characters of free text, such as the reason for a refusal
MAX_OBJECTIONS = 32  # in one refusal or review
MAX_EXAMPLES = 1 << 53  # reported example and step counts; float64 is exact up to this value
MAX_SECURE_BYTES = 4 << 20  # a secure aggregation message, or a roster
MAX_WORDS_BYTES = 4 << 20  # a site's masked answer to a query, or its masked evaluation (``SecureMessage.words``)
MAX_QUERY_BYTES = 256 << 10  # JSON of an analytics query or of the evaluation settings
MAX_PROPOSAL_BYTES = 1 << 20  # JSON of a plan with all its defaults
MAX_SIGNATURES_BYTES = 3 << 20  # a study's signed statements, with all versions of its code
MAX_PROPOSED_SITES = 10_000  # sites for which a study is described to a site's administrator
MAX_STATUS_SITES = 12  # names in each list of a ``StudyStatus``
MAX_PEER_RECORD_BYTES = 512  # signed record that introduces a site to its peers in gossip (decentralised) training
MAX_LABEL_BYTES = 2048  # header of a site-to-site gossip message
MAX_EXTRAS_BYTES = 3 << 20  # the encoded statistics of a gossip site (``Evaluation.extras``)
LEDGER_STATE_BYTES = 16 << 10  # encrypted summary of a privacy ledger, padded so that its length says nothing
MAX_WATERMARKS = 64  # runs whose watermarks a site keeps and returns
MAX_COMMITTEE_BYTES = 4 << 20  # a committee job, or each part of a committee offer
MAX_EXCHANGE_KEYS = 256  # public keys of one committee candidate in a message
MAX_SCHEMA_BYTES = 4 << 20  # JSON that describes a task's model
MAX_INLINE_BYTES = 32 << 10  # a model or update that travels on the session
MAX_TIMELINES = 64  # jobs in one heartbeat
MAX_ACTIVITIES = 12  # in one timeline
MAX_ACTIVITY_SECONDS = 366 * 86_400.0  # age of a reported activity
MIN_TIMED_BYTES = 128 << 10  # a smaller transfer shows a link's latency rather than its throughput
MIN_TRANSFER_SECONDS = 0.001  # duration of a timed transfer
MAX_SILENCE_SECONDS = 86_400.0  # time that a committee member may be asked to wait without progress

_DIGEST = re.compile(r"[0-9a-f]{64}")
_IDENTIFIER = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}")


def require_model_size(size: int, limit: int) -> None:
    """Raise MessageTooLarge if a model file has more bytes than the server's limit."""
    if size > limit:
        raise MessageTooLarge(
            f"the model has {size} bytes; the server's limits.max_model_bytes allows at most {limit}",
            hint="raise the limit, or leave pretrained weights at the sites with 'foedus task init --without-base'",
        )


def require_digest(text: str, what: str) -> str:
    """Validate a lower-case hexadecimal SHA-256 digest."""
    if not _DIGEST.fullmatch(text):
        raise ProtocolError(f"{what} is {text[:80]!r}, expected 64 lower-case hexadecimal digits")
    return text


def require_identifier(text: str, what: str) -> str:
    """Validate a short name that is safe to use as a file name."""
    if not _IDENTIFIER.fullmatch(text):
        raise ProtocolError(f"{what} is {text[:80]!r}, expected letters, digits, dots, dashes and underscores")
    return text


def require_size(data: bytes, limit: int, what: str) -> bytes:
    """Validate that ``data`` has at most ``limit`` bytes."""
    if len(data) > limit:
        raise ProtocolError(f"{what} has {len(data)} bytes, expected at most {limit}")
    return data


def require_queries(queries: Sequence[str], what: str) -> Sequence[str]:
    """Validate the total size of a study's queries."""
    require_size(",".join(queries).encode(), MAX_PROPOSAL_BYTES, what)
    return queries


def printable(text: str) -> str:
    """Truncate untrusted text and replace its control characters with spaces."""
    return "".join(c if c.isprintable() else " " for c in text[:MAX_REASON_LENGTH])


def _filter_metrics(values: Mapping[str, float], _what: str) -> dict[str, float]:
    """Return the finite metrics with valid names. It never raises, because a metric must not cost its message.

    The message size bounds their number until the server, which knows the plan's metric, applies ``limit_metrics``.
    """
    return {name: value for name, value in sorted(values.items()) if math.isfinite(value) and is_valid_name(name)}


def filter_counts(text: str, _what: str = "") -> str:
    """Return a site's encoded counts, or "" if they are too long or hold characters that no encoding has."""
    return text if len(text) <= MAX_TEXT_LENGTH and text.isascii() and text.isprintable() else ""


def require_evaluation_privacy(text: str, _what: str = "") -> str:
    """Validate the private evaluation that a site has chosen, if any, and return it in canonical form."""
    if not text:
        return ""
    try:
        privacy = EvaluationPrivacy.model_validate_json(text)
    except ValueError:
        raise ProtocolError("the settings of a site's private evaluation are invalid") from None
    if privacy.noise_multiplier is None:
        raise ProtocolError("the settings of a site's private evaluation lack noise_multiplier")
    return privacy.model_dump_json(exclude_none=True)


def filter_omitted(omitted: Mapping[str, str], _what: str) -> dict[str, str]:
    """Return a bounded number of the metrics that a site has omitted, with the codes of their reasons."""
    names = sorted(filter(is_valid_name, omitted))[:MAX_OMITTED]
    return {name: omitted[name][:MAX_OMISSION_CODE] for name in names}


def at_most(limit: int, unit: str = "bytes") -> Check:
    """Refuse a longer value. The bytes of a string are those of its UTF-8 encoding."""

    def require(value: Sized, what: str) -> Sized:
        length = len(value.encode() if isinstance(value, str) and unit == "bytes" else value)
        if length > limit:
            raise ProtocolError(f"{what} has {length} {unit}, expected at most {limit}")
        return value

    return Check(require)


def between(lowest: float, highest: float, *, above: bool = False) -> Check:
    """Refuse NaN and a number outside a range. With ``above``, the range excludes ``lowest``."""

    def require(number: float, what: str) -> float:
        if not lowest <= number <= highest or (above and number == lowest):
            raise ProtocolError(f"{what} is {number}, expected {'above ' * above}{lowest} up to {highest}")
        return number

    return Check(require)


def one_of(choices: Collection[str], unset: str = "") -> Check:
    """Refuse any other text. An empty one stands for ``unset``."""

    def require(text: str, what: str) -> str:
        if (text or unset) not in choices:
            raise ProtocolError(f"{what} {text[:80]!r} is unknown, expected {', '.join(filter(None, choices))}")
        return text or unset

    return Check(require)


def first(limit: int) -> Check:
    """Drop the items after the first ``limit``."""
    return Check(lambda items, _: items[:limit])


def capped(limit: int) -> Codec:
    """Lower a larger number to ``limit``, at both ends."""
    return Codec(lambda number, _: min(number, limit), lambda number: min(number, limit))


Digest = Annotated[str, Check(require_digest)]
OptionalDigest = Annotated[str, Check(lambda text, what: text and require_digest(text, what))]
Identifier = Annotated[str, Check(require_identifier)]
OptionalIdentifier = Annotated[str, Check(lambda text, what: text and require_identifier(text, what))]
Text = Annotated[str, Codec(lambda text, _: printable(text), lambda text: text[:MAX_REASON_LENGTH])]
RoundNumber = Annotated[int, between(1, MAX_ROUND)]
NumExamples = Annotated[int, between(0, MAX_EXAMPLES)]
Metrics = Annotated[Mapping[str, float], Check(_filter_metrics)]
