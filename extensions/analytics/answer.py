"""Results of federated analytics queries, with error intervals."""

from __future__ import annotations

import json
import math
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt

from ...core.frames import make_frame

if TYPE_CHECKING:
    import pandas as pd

Integers = npt.NDArray[np.int64]

TWO_SIDED_95_PERCENT = 1.96


@dataclass(frozen=True, slots=True)
class Estimate:
    """Estimated value with its error interval.

    Attributes:
        label: Name of the statistic, bin, category or quantile.
        value: The estimate. It is None if suppressed, and so are ``low`` and ``high``.
        low: Lower end of an interval that contains the true statistic of the clipped data: always without noise, and
            with about 95% confidence with noise.
        high: Upper end of that interval.
    """

    label: str
    value: float | None
    low: float | None
    high: float | None


@dataclass(frozen=True, slots=True)
class Answer:
    """Result of one statistic of a query.

    Attributes:
        kind: Kind of statistic, such as "mean".
        column: Column that it describes.
        estimates: A single estimate, or one per bin, category or quantile.
        num_records: Number of records counted, or None if suppressed.
        unmatched: For ``top``, the number of records that matched no category; None if not recorded.
    """

    kind: str
    column: str
    estimates: tuple[Estimate, ...]
    num_records: float | None
    unmatched: Estimate | None = None


@dataclass(frozen=True, slots=True)
class Answers:
    """Results of a query.

    Attributes:
        answers: One result per statistic, in the query's order.
        num_sites: Number of sites that contributed.
        epsilon: Per-person ε of all results together. None without noise, which gives no DP guarantee.
        delta: δ at which ε is stated, or None without noise.
        misfits: With noise and a data dictionary, the number of records whose value does not fit, labelled by column.
        warnings: Findings about those records, which the statistics treat as missing.
    """

    answers: tuple[Answer, ...]
    num_sites: int
    epsilon: float | None = None
    delta: float | None = None
    misfits: tuple[Estimate, ...] = ()
    warnings: tuple[str, ...] = ()

    def frame(self) -> pd.DataFrame:
        """Return a pandas DataFrame with a row per estimate. Suppressed values are missing."""
        return make_frame(
            {"kind": answer.kind, "column": answer.column, **asdict(one), "num_records": answer.num_records}
            for answer in self.answers
            for one in (*answer.estimates, *filter(None, [answer.unmatched]))
        )

    def to_json(self) -> str:
        """Return the answers as JSON."""
        data = asdict(self)
        for answer in data["answers"]:
            if answer["unmatched"] is None:
                del answer["unmatched"]
        if not self.misfits:
            del data["misfits"], data["warnings"]
        return json.dumps(data, ensure_ascii=False)

    @staticmethod
    def from_json(text: str) -> Answers:
        """Parse the output of ``to_json``."""
        data = json.loads(text)
        for answer in data["answers"]:
            answer["estimates"] = tuple(Estimate(**one) for one in answer["estimates"])
            if answer.get("unmatched"):
                answer["unmatched"] = Estimate(**answer["unmatched"])
        data["misfits"] = tuple(Estimate(**one) for one in data.get("misfits", ()))
        data["warnings"] = tuple(data.get("warnings", ()))
        return Answers(**(data | {"answers": tuple(Answer(**answer) for answer in data["answers"])}))


def estimate(
    label: str,
    value: float,
    *,
    error: float = 0.0,
    deviation: float = 0.0,
    least: float = -math.inf,
    most: float = math.inf,
) -> Estimate:
    """Build an estimate from a rounding ``error`` and a noise ``deviation``, clamped to [least, most]."""
    margin = error + TWO_SIDED_95_PERCENT * deviation
    low, middle, high = (min(max(number, least), most) for number in (value - margin, value, value + margin))
    return Estimate(label, middle, low, high)


def is_small_count(num_records: float, withhold_below: int) -> bool:
    """Return whether a count must be suppressed. A count of zero is not."""
    return 0 < num_records < withhold_below


def suppress_estimate(label: str) -> Estimate:
    """Return the placeholder for a suppressed value."""
    return Estimate(label, None, None, None)
