"""The kinds of prediction, the layout of their counts in one integer vector, and its encoding.

Shape suffixes: K counters.
"""

from __future__ import annotations

import base64
import math
import re
import zlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal, cast, get_args

import numpy as np
import numpy.typing as npt

from ..core.metric_direction import GLOBAL_PREFIX
from ..errors import ProtocolError
from .ranks import NUM_COARSE_BINS, NUM_SKETCH_ROWS, Floats, Integers

Kind = Literal["binary", "multiclass", "multilabel", "segmentation", "multilabel-segmentation", "regression"]

CLASSIFICATION_METRICS = ("accuracy", "precision", "recall", "specificity", "f1", "auc", "ece")
FALSE_ALARMS = "false_alarm_rate"
SEGMENTATION_METRICS = ("dice", FALSE_ALARMS, "iou", "precision", "recall")
REGRESSION_METRICS = ("mae", "mse")  # means over examples, which need no counts
R2 = "clipped_r2"  # a protected evaluation releases the statistics of a regression under this name
NUM_REGRESSION_COUNTERS = 78
# Accuracy is a mean over examples, so a protected evaluation releases it without counts.
COUNTED_METRICS = frozenset({*CLASSIFICATION_METRICS, *SEGMENTATION_METRICS, R2} - {"accuracy"})

MAX_CLASSES = 30_000
MAX_CURVES = 64  # classes up to which the AUC is computed
NUM_CALIBRATION_BINS = 10
OFFSET_STEPS = 1 << 20  # fixed-point steps per unit of a probability, or of a scan's metric
NOISY_STEPS = 1 << 8  # fixed-point steps per unit of a noisy counter
MAX_COUNT = 1 << 48  # the counters of 10,000 sites add up within 64 bits
MAX_TEXT_LENGTH = 2 << 20

_MAX_MATRIX, _MAX_NOISY_MATRIX = 32, 10  # classes; beyond that, noise would add up along the rows
_MAX_MASKED = 450_000  # counters, which must fit into one message
_SKETCH_COUNTERS = 125_000  # 1 MB under masks, unless the sketches would become too narrow for an error below 0.002
_MIN_SKETCH_WIDTH, _MAX_SKETCH_WIDTH = 176, 1024
_LAYOUT = re.compile(rf"1 ({'|'.join(get_args(Kind))}) ([0-9]{{1,5}}) ([01]) ([01]) ([01]) ([12])( [01])?")


@dataclass(frozen=True, slots=True)
class CountLayout:
    """The sections of a vector of counts. It never depends on a site's records.

    Attributes:
        kind: The kind of prediction.
        num_classes: The number of classes or labels.
        ranks: Whether there are histograms of the scores, for the AUC.
        calibration: Whether there are counts by predicted probability.
        noisy: Whether the counts are differentially private.
        num_models: 2 in a personalised run that also evaluates the global model.
        rates: Whether a segmentation has IoU, precision and recall besides Dice and false alarms.
    """

    kind: Kind
    num_classes: int
    ranks: bool = False
    calibration: bool = False
    noisy: bool = False
    num_models: int = 1
    rates: bool = False

    @property
    def is_segmentation(self) -> bool:
        return self.kind.endswith("segmentation")

    @property
    def is_multilabel(self) -> bool:
        return self.kind.startswith("multilabel")

    @property
    def has_matrix(self) -> bool:
        """Whether the table is the confusion matrix. Otherwise a row holds the TP, FP, FN and TN of one class."""
        most = _MAX_NOISY_MATRIX if self.noisy else _MAX_MATRIX
        return self.kind in ("binary", "multiclass") and self.num_classes <= most

    @property
    def indices(self) -> range:
        """The classes that have metrics of their own: neither the negative class nor the background."""
        return range(self.kind in ("binary", "segmentation"), self.num_classes)

    @property
    def scan_metrics(self) -> tuple[str, ...]:
        """The metrics of a segmentation, each of which has a section."""
        return SEGMENTATION_METRICS if self.rates else ("dice", FALSE_ALARMS)

    @property
    def num_curves(self) -> int:
        """The number of ROC curves."""
        return 1 if self.kind == "binary" else self.num_classes

    @property
    def prefixes(self) -> tuple[str, ...]:
        """The prefix of each model's metric names."""
        return ("", GLOBAL_PREFIX)[: self.num_models]

    @property
    def metrics(self) -> list[str]:
        """The names of the metrics that follow from the counts."""
        lacking = {"auc": not self.ranks, "ece": not self.calibration, "accuracy": self.noisy}
        names = self.scan_metrics if self.is_segmentation else CLASSIFICATION_METRICS
        if self.kind == "regression":
            return [prefix + name for prefix in self.prefixes for name in REGRESSION_METRICS]
        return [prefix + name for prefix in self.prefixes for name in names if not lacking.get(name)]

    @property
    def shapes(self) -> dict[str, tuple[int, ...]]:
        """The shape of each section of one model's counts.

        "totals" holds the numbers of predictions, of entirely correct ones and of those with a NaN score. A row of
        "calibration" holds a bin's negatives, its positives, and their summed distances from the bin's centre.

        A segmentation has the results of ``sum_scores`` and ``score_fixed_mask``. Its "totals" count scans, and the
        second is the sum of the squares of each person's number of scans.
        """
        if self.kind == "regression":
            return {"table": (NUM_REGRESSION_COUNTERS,)}
        shapes: dict[str, tuple[int, ...]] = {"table": (self.num_classes, self.num_classes if self.has_matrix else 4)}
        if self.is_segmentation:
            shapes = {"fixed_mask": (2,), **dict.fromkeys(self.scan_metrics, (1 + len(self.indices), 3))}
        if not self.noisy:
            shapes["totals"] = (3,)
        if self.calibration:
            shapes["calibration"] = (NUM_CALIBRATION_BINS, 3)
        if self.ranks:
            width = _SKETCH_COUNTERS // (self.num_curves * 2 * NUM_SKETCH_ROWS)
            width = min(max(width, _MIN_SKETCH_WIDTH), _MAX_SKETCH_WIDTH)
            bins = (NUM_COARSE_BINS,) if self.noisy else (NUM_SKETCH_ROWS, width)
            shapes["ranks"] = (self.num_curves, 2, *bins)
        return shapes

    @property
    def size(self) -> int:
        """The number of counters."""
        return self.num_models * sum(map(math.prod, self.shapes.values()))

    def split(self, values_K: npt.NDArray[Any]) -> list[dict[str, npt.NDArray[Any]]]:
        """Return views of each model's sections."""
        shapes = self.shapes
        ends = np.cumsum([math.prod(shape) for shape in shapes.values()])[:-1]
        return [
            {name: part.reshape(shapes[name]) for name, part in zip(shapes, np.split(one, ends), strict=True)}
            for one in values_K.reshape(self.num_models, -1)
        ]

    def restrict(self, names: Iterable[str], *, noisy: bool) -> CountLayout | None:
        """Return the smallest layout that gives the named metrics, or None if they need no counts."""
        wanted = {name.removeprefix(GLOBAL_PREFIX) for name in COUNTED_NAMES.intersection(names, self.metrics)}
        rates = self.rates and not wanted <= {"dice", FALSE_ALARMS}
        layout = replace(self, ranks="auc" in wanted, calibration="ece" in wanted, noisy=noisy, rates=rates)
        return layout if wanted and layout.size <= _MAX_MASKED else None

    def describe(self) -> str:
        """Say what the counts reveal, for the site's data steward."""
        if self.kind == "regression":
            sums = "sums of the clipped targets and errors"
            return f"noisy counts: a histogram of the errors, and {sums}" if self.noisy else f"exact counts: {sums}"
        parts = ["a confusion matrix" if self.has_matrix else "the correct and wrong predictions of each class"]
        if self.is_segmentation:
            parts = [f"sums over the scans of each structure's {', '.join(self.scan_metrics)}", "a fixed mask's dice"]
            parts += [] if self.noisy else ["how the scans are divided among people"]
        parts += ["outcomes by predicted probability"] if self.calibration else []
        if self.ranks:
            parts.append(
                "histograms of the scores" + ("" if self.noisy else " that can reveal each score and its label")
            )
        return f"{'noisy' if self.noisy else 'exact'} counts: {', '.join(parts)}"

    def to_text(self) -> str:
        """Encode the layout, after the version of the format."""
        text = f"1 {self.kind} {self.num_classes} {self.ranks:d} {self.calibration:d} {self.noisy:d} {self.num_models}"
        return f"{text} {self.rates:d}" if self.is_segmentation else text

    @staticmethod
    def from_text(text: str) -> CountLayout:
        """Decode the layout from ``to_text`` or ``Counts.to_text``. Raise ProtocolError if it is invalid."""
        if (match := _LAYOUT.fullmatch(text.partition(":")[0])) is None:
            raise ProtocolError("the counts have an unknown format")
        num_classes, ranks, calibration, noisy, num_models = map(int, match.groups()[1:-1])
        layout = CountLayout(
            cast("Kind", match[1]),
            num_classes,
            bool(ranks),
            bool(calibration),
            bool(noisy),
            num_models,
            match[7] == " 1",
        )
        if replace(layout, noisy=False) == REGRESSION:
            return layout
        if (
            not (1 if layout.is_multilabel else 2) <= num_classes <= (2 if layout.kind == "binary" else MAX_CLASSES)
            or (ranks and num_classes > MAX_CURVES)
            or (layout.is_segmentation and (ranks or calibration))
            or layout.is_segmentation != bool(match[7])
            or layout.kind == "regression"
        ):
            raise ProtocolError("the counts have an invalid layout")
        return layout


def describes_segmentation(text: str) -> bool:
    """Return whether a site's encoded counts are those of a segmentation."""
    match = _LAYOUT.fullmatch(text.partition(":")[0])
    return match is not None and match[1].endswith("segmentation")


SentCounts = Literal["all", "segmentation", "none"]


def is_sent(sent: SentCounts, *, is_segmentation: bool) -> bool:
    """Return whether counts reach the server from a site that sends those in ``sent``."""
    return sent == "all" or (sent == "segmentation" and is_segmentation)


REGRESSION = CountLayout("regression", 1)  # see metrics/regression.py
COUNTED_NAMES = frozenset(prefix + name for prefix in ("", GLOBAL_PREFIX) for name in COUNTED_METRICS)


@dataclass(frozen=True, slots=True, eq=False)
class Counts:
    """One site's counts, or the sum over sites. Noisy values are in steps of 1 / ``NOISY_STEPS``."""

    layout: CountLayout
    values_K: Integers = field(repr=False)

    def to_text(self) -> str:
        """Encode the layout and the compressed counters."""
        largest = int(np.abs(self.values_K).max())
        width = next(width for width in (1, 2, 4, 8) if largest < 1 << (8 * width - 1))
        packed = zlib.compress(self.values_K.astype(f"<i{width}").tobytes(), 1)
        return f"{self.layout.to_text()}:{base64.b64encode(packed).decode()}"

    @staticmethod
    def from_text(text: str) -> Counts:
        """Decode ``to_text``. Raise ProtocolError if the text is malformed or the counters are impossible."""
        layout, inflater = CountLayout.from_text(text), zlib.decompressobj()
        try:
            data = inflater.decompress(base64.b64decode(text.partition(":")[2], validate=True), 8 * layout.size + 1)
        except (ValueError, zlib.error):
            raise ProtocolError("the counts cannot be decompressed") from None
        width, rest = divmod(len(data), layout.size)
        if rest or width not in (1, 2, 4, 8) or not inflater.eof:
            raise ProtocolError(f"the counts do not have the {layout.size} counters of their layout")
        counts = Counts(layout, np.frombuffer(data, f"<i{width}").astype(np.int64))
        if counts.values_K.min() <= -MAX_COUNT or counts.values_K.max() >= MAX_COUNT:
            raise ProtocolError("a count exceeds 2⁴⁸")
        counts.validate()
        return counts

    def validate(self) -> None:
        """Raise ProtocolError if exact counts are negative, or if their sections cover different predictions."""
        layout = self.layout
        if layout.kind == "regression":
            return
        for sections in () if layout.noisy else layout.split(self.values_K.astype(np.float64)):
            tallies = {name: one[:, :2] if name == "calibration" else one for name, one in sections.items()}
            if any(one.min() < 0 for one in tallies.values()):
                raise ProtocolError("a count is negative")
            most = sections["totals"][0] * (layout.num_classes if layout.is_multilabel else 1)
            most_by_section = {"totals": 3, "table": 2, "calibration": 1, "ranks": NUM_SKETCH_ROWS * layout.num_curves}
            if layout.is_segmentation:
                most_by_section = dict.fromkeys(sections, 2 * OFFSET_STEPS * (1 + layout.num_classes))
                most_by_section["totals"] = MAX_COUNT
            if any(one.sum() > most * most_by_section[name] for name, one in tallies.items()):
                raise ProtocolError("the counts exceed their number of predictions")

    def restrict(self, layout: CountLayout) -> Counts:
        """Return only the sections of a smaller layout."""
        parts = [sections[name] for sections in self.layout.split(self.values_K) for name in layout.shapes]
        return Counts(layout, join_sections(parts).astype(np.int64))

    def to_floats(self) -> Floats:
        """Return the counters without the fixed-point scale of noisy ones."""
        return self.values_K / (NOISY_STEPS if self.layout.noisy else 1)


def join_sections(sections: Sequence[npt.NDArray[Any]]) -> npt.NDArray[Any]:
    """Concatenate sections to one vector."""
    return np.concatenate([section.reshape(-1) for section in sections])
