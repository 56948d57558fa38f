"""``PooledMetrics``, the built-in metrics of classification, segmentation and regression tasks.

Shape suffixes: N predictions, C classes, V points of the grid.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, replace
from functools import cached_property
from typing import Any, Literal, get_args

import numpy as np
import numpy.typing as npt

from ...core.name_lookup import nearest
from ...errors import ConfigError
from ...metrics.layout import (
    FALSE_ALARMS,
    MAX_CLASSES,
    MAX_CURVES,
    REGRESSION,
    REGRESSION_METRICS,
    CountLayout,
    Kind,
    join_sections,
)
from ...metrics.predictions import CountedMetrics, Predictions
from ...metrics.ranks import Booleans, Floats, Integers, compute_exact_auc
from ...metrics.reported import flatten_metrics
from ...metrics.segmentation import choose_classes, locate_points, pack_masks
from ...metrics.summary import average_defined, summarise
from .batchwise_metrics import BatchwiseMetrics

IGNORED = -100  # label of predictions that do not count, as in PyTorch

Scores = Literal["logits", "probabilities", "margins"]


@dataclass(frozen=True)
class PooledMetrics(BatchwiseMetrics[Predictions, CountedMetrics]):
    """Metrics of all sites' held-out examples together, rather than averages over sites.

    ::

        task = TorchTask(..., metrics=PooledMetrics("multiclass", 10))

    Classification reports "accuracy", "precision", "recall", "specificity", "f1", "auc" and "ece". Segmentation reports
    "dice", "iou", "precision", "recall" and "false_alarm_rate". Regression reports "mae" and "mse". See
    docs/guides/evaluation.md.

    The definitions are scikit-learn's, with ``zero_division=0`` and a threshold of 0.5. Several classes give macro
    averages. Multi-label "accuracy" needs every label to be right. "auc" is one-vs-rest, and is omitted beyond 64
    classes. "ece" is the expected calibration error over ten equal bins, of the top class if there are several. A NaN
    score counts as the worst prediction.

    A segmentation's scores have the shape [scans, classes, height, width, ...]. Its metrics are means over the scans,
    and "dice" is that of MONAI's ``DiceMetric(include_background=False)``.

    Attributes:
        kind: "binary", "multiclass", "multilabel", "segmentation" (one class per pixel; 0 is the background),
            "multilabel-segmentation" (one mask per channel) or "regression" (one target per example). Classes lie
            along dimension 1 of the scores. With two classes, one score for class 1 is enough.
        num_classes: The number of classes, labels or masks, or a function that returns it. It must be the same at every
            site. "binary" and "regression" need none.
        predict: ``predict(model, batch)`` returns the scores and the labels. By default a batch is (*inputs, labels),
            or a mapping with the key "labels". A label of NaN, or a class of -100, is ignored.
        scores: "logits", "probabilities", or "margins" for decision values that give no probability, and so no "ece".
        extra: ``extra(model, batches)`` returns further metrics, which are averaged over sites.
    """

    kind: Kind
    num_classes: int | Callable[[], int] | None = None
    _: KW_ONLY
    predict: Callable[[Any, Any], tuple[Any, Any]] | None = None
    scores: Scores = "logits"
    extra: Callable[[Any, Any], Mapping[Any, Any]] | None = None

    def __post_init__(self) -> None:
        for name, value, choices in (("kind", self.kind, get_args(Kind)), ("scores", self.scores, get_args(Scores))):
            if value not in choices:
                raise ConfigError(f"PooledMetrics has no {name} {value!r}", hint=nearest(str(value), choices))
        if not callable(self.num_classes):
            _ = self.layout

    @cached_property
    def layout(self) -> CountLayout:
        """The layout of the counts. Raises ConfigError if ``num_classes`` does not suit the kind."""
        if self.kind == "regression":
            return REGRESSION
        given = self.num_classes() if callable(self.num_classes) else self.num_classes
        number = 2 if given is None and self.kind == "binary" else given
        least, most = 1 if self.kind.startswith("multilabel") else 2, 2 if self.kind == "binary" else MAX_CLASSES
        if not isinstance(number, int | np.integer) or not least <= number <= most:
            raise ConfigError(
                f"PooledMetrics({self.kind!r}) has num_classes = {given!r}, expected {least} to {most}",
                hint="give the number of classes at all sites together, including any background",
            )
        layout = CountLayout("binary" if (self.kind, number) == ("multiclass", 2) else self.kind, int(number))
        if layout.is_segmentation:
            return replace(layout, rates=True)
        return replace(layout, ranks=bool(number <= MAX_CURVES), calibration=self.scores != "margins")

    def list_means(self) -> Sequence[str] | None:
        """Return the built-in metrics that need no counts."""
        if self.kind == "regression":
            return REGRESSION_METRICS
        return () if self.layout.is_segmentation else ("accuracy",)

    def measure_batch(self, model: Any, batch: Any) -> Predictions:
        """Run a PyTorch model on a batch, and return its predictions."""
        from ..losses import predict  # imports torch, which array tasks do not need
        from ..training.batch_types import batch_leaves

        scores, labels = (self.predict or predict)(model, batch)
        if self.layout.is_segmentation and np.shape(scores) == np.shape(labels) and np.shape(labels)[:1] != (1,):
            shapes = [getattr(leaf, "shape", ()) for leaf in batch_leaves(batch)]
            if any(one[:1] == (1,) and tuple(n for n in one if n > 1) == np.shape(labels) for one in shapes):
                scores, labels = scores[None], labels[None]  # a bare squeeze() has dropped the batch dimension
        return self.reduce(scores, labels)

    def combine(self, parts: Sequence[Predictions], model: Any, batches: Iterable[Any]) -> CountedMetrics:
        """Return the metrics of all batches' predictions, and those of ``extra``."""
        predictions = Predictions.merge(parts)
        own = self._summarise(predictions)
        if (measure := self.extra) is None:
            return own
        extra = flatten_metrics(measure(model, batches), int(predictions.totals_3[0]))
        if taken := sorted(extra.keys() & own.keys()):
            raise ConfigError(f"the extra metric {taken[0]!r} has the name of a pooled one", hint="rename or remove it")
        return own | extra

    def compute(self, scores: Any, labels: Any, predicted: Any = None) -> CountedMetrics:
        """Return the metrics of arrays, as the result of an ``ArrayTask``'s ``evaluate``.

        ``predicted`` holds the predicted class indices or labels, if they are not those with the highest score.

        Raises:
            ConfigError: a shape or a label does not suit the kind.
        """
        return self._summarise(self.reduce(scores, labels, predicted))

    def _summarise(self, predictions: Predictions) -> CountedMetrics:
        if self.kind == "regression":
            errors_N = np.abs(np.subtract(*predictions.scores_NV.T))
            means = {"mae": float(errors_N.mean()), "mse": float(np.square(errors_N).mean())} if len(errors_N) else {}
            return CountedMetrics(means, self.layout, [predictions])
        if self.layout.is_segmentation:
            means = {
                name: average_defined(predictions.score_scans(self.layout, name)[:, 0]) for name in self.layout.metrics
            }
            if np.isnan(means[FALSE_ALARMS]):  # every scan has every structure, which is no reason for a warning
                del means[FALSE_ALARMS]
            return CountedMetrics(means, self.layout, [predictions])
        unranked = replace(self.layout, ranks=False)
        metrics = summarise(unranked, join_sections([*predictions.count(unranked).values()]).astype(np.float64)).metrics
        if self.layout.ranks:
            curves = predictions.list_curves()
            metrics["auc"] = average_defined(np.array([compute_exact_auc(*curve) for curve in curves]))
        return CountedMetrics(metrics, self.layout, [predictions])

    def reduce(self, scores: Any, labels: Any, predicted: Any = None) -> Predictions:
        """Return only the predictions that ``compute`` attaches to its result."""
        if self.kind == "regression":
            return _pair_values(_to_array(scores), _to_array(labels))
        scores, labels = _to_array(scores), _to_array(labels)
        rows = list(self._align(scores, labels))
        if predicted is not None:
            rows.append(_to_array(predicted).reshape(rows[1].shape))
        if not self.layout.is_segmentation or not labels.size:
            return self._reduce_rows(*rows)
        shape = list((labels if labels.ndim > scores.ndim else scores).shape)  # one may lack a batch dimension of 1
        if rows[0].shape[1] > 1:
            shape = [len(scores), *scores.shape[2:]]
        if len(shape) == 1 or shape[1:] == [1] == list(scores.shape[1:]):
            raise ConfigError(
                f"PooledMetrics({self.kind!r}) got a flat list of voxels, which does not show where each scan ends",
                hint="let predict return scores of the shape [scans, classes, height, width, ...]",
            )
        points_V, scans = locate_points(tuple(shape[1:])), zip(*(np.split(one, shape[0]) for one in rows), strict=True)
        return Predictions.merge([self._reduce_scan(points_V, *scan) for scan in scans])

    def _reduce_scan(self, points_V: Integers, scores_NC: Floats, labels_NC: Floats, *chosen: Floats) -> Predictions:
        found, structures = self._reduce_rows(scores_NC, labels_NC, *chosen), np.array(self.layout.indices)
        overlaps_C3, labels_CV = found.table[structures, :3], labels_NC[points_V].T
        present = structures[overlaps_C3[:, 0] + overlaps_C3[:, 2] > 0]
        masks_CV = labels_CV[present] > 0.5 if self.layout.is_multilabel else np.rint(labels_CV) == present[:, None]
        totals_3 = np.sign(found.totals_3[[0, 0, 2]])
        return replace(found, totals_3=totals_3, overlaps=overlaps_C3, masks_MB=pack_masks(masks_CV))

    def _reduce_rows(self, scores_NC: Floats, labels_NC: Floats, predicted_NC: Floats | None = None) -> Predictions:
        if self.scores == "probabilities" and ((scores_NC < 0) | (scores_NC > 1 + 1e-6)).any():
            raise ConfigError("PooledMetrics got probabilities outside [0, 1]", hint='set scores="logits"')
        known_NC = ~np.isnan(labels_NC) & (labels_NC != IGNORED)
        kept_N = known_NC.any(axis=1)
        chosen = None if predicted_NC is None else predicted_NC[kept_N]
        scores_NC, labels_NC, known_NC = scores_NC[kept_N], labels_NC[kept_N], known_NC[kept_N]
        is_soft = self.layout.is_multilabel or self.layout.num_classes == 2
        highest, values = 1 if is_soft else self.layout.num_classes - 1, labels_NC[known_NC]
        if ((values < 0) | (values > highest)).any() or (not is_soft and (values % 1).any()):
            raise ConfigError(
                f"PooledMetrics({self.kind!r}) got a label that is not one of 0 to {highest}",
                hint=f"check num_classes, or map the labels in predict; {IGNORED} marks a label to ignore",
            )
        with np.errstate(all="ignore"):
            if self.layout.is_multilabel:
                return self._reduce_labels(scores_NC, labels_NC > 0.5, known_NC, chosen)
            return self._reduce_classes(scores_NC, np.rint(labels_NC[:, 0]).astype(np.int64), chosen)

    def _align(self, scores: Floats, labels: Floats) -> tuple[Floats, Floats]:
        """Return a row of scores for each prediction, and a row with its labels or its class index."""
        layout = self.layout
        number, has_channel = layout.num_classes, scores.ndim > 1 and scores.shape[1] == layout.num_classes
        if scores.size == labels.size and number == (1 if layout.is_multilabel else 2):
            is_one_hot = has_channel and number == 2 and (scores.ndim > 2) == layout.is_segmentation
            if not is_one_hot and scores.squeeze().shape == labels.squeeze().shape:
                return scores.reshape(-1, 1), labels.reshape(-1, 1)
        if has_channel:
            scores_NC = np.moveaxis(scores, 1, -1).reshape(-1, number)
            if labels.shape == scores.shape:
                labels_NC = np.moveaxis(labels, 1, -1).reshape(-1, number)
                return scores_NC, labels_NC if layout.is_multilabel else labels_NC.argmax(axis=1)[:, None].astype(float)
            if not layout.is_multilabel and labels.squeeze().shape == scores[:, 0].squeeze().shape:
                return scores_NC, labels.reshape(-1, 1)
        raise ConfigError(
            f"PooledMetrics({self.kind!r}, {number}) got scores with {scores.ndim} dimensions and labels with "
            f"{labels.ndim}, whose shapes do not suit it",
            hint="put the classes along dimension 1 of the scores, or give a predict function that does",
        )

    def _reduce_classes(self, scores_NC: Floats, labels_N: Integers, chosen_N1: Floats | None) -> Predictions:
        layout, number = self.layout, self.layout.num_classes
        if scores_NC.shape[1] == 1:
            scores_NC = self._to_log_odds(scores_NC)
            odds_NC = np.hstack([-scores_NC, scores_NC])
        elif layout.is_segmentation:
            odds_NC = scores_NC
        else:
            odds_NC = _compare_to_rest(scores_NC) if self.scores == "logits" else self._to_log_odds(scores_NC)
        # A NaN counts as the worst prediction. Leaving it out would reward a model for failing on hard examples.
        invalid_N = np.asarray(np.isnan(odds_NC).any(axis=1))
        predicted_N = choose_classes(scores_NC) if chosen_N1 is None else chosen_N1[:, 0].astype(np.int64)
        predicted_N = np.where(invalid_N, (labels_N + 1) % number, predicted_N)
        correct_N = predicted_N == labels_N
        totals_3 = np.array([len(labels_N), correct_N.sum(), invalid_N.sum()])
        if layout.has_matrix:
            table = np.bincount(labels_N * number + predicted_N, minlength=number**2).reshape(number, number)
        else:
            columns = labels_N[correct_N], predicted_N[~correct_N], labels_N[~correct_N], labels_N[:0]
            table = np.stack([np.bincount(column, minlength=number) for column in columns], axis=1)
        if layout.is_segmentation:
            return _without_scores(totals_3, table)
        positive_NC = labels_N[:, None] == np.arange(number)
        odds_NC = np.where(invalid_N[:, None], np.where(positive_NC, -np.inf, np.inf), odds_NC)
        if layout.kind == "binary":
            return Predictions(
                totals_3, table, odds_NC[:, 1:], positive_NC[:, 1:], _sigmoid(odds_NC[:, 1]), labels_N == 1
            )
        confidence_N, curves = _sigmoid(odds_NC[np.arange(len(labels_N)), predicted_N]), slice(number * layout.ranks)
        return Predictions(
            totals_3, table, odds_NC[:, curves].copy(), positive_NC[:, curves].copy(), confidence_N, correct_N
        )

    def _reduce_labels(
        self, scores_NC: Floats, positive_NC: Booleans, known_NC: Booleans, chosen_NC: Floats | None
    ) -> Predictions:
        odds_NC = self._to_log_odds(scores_NC)
        invalid_NC = np.isnan(odds_NC) & known_NC
        odds_NC = np.where(invalid_NC, np.where(positive_NC, -np.inf, np.inf), odds_NC)
        predicted_NC = odds_NC > 0 if chosen_NC is None else np.where(invalid_NC, ~positive_NC, chosen_NC > 0.5)
        wrong_NC = (predicted_NC != positive_NC) & known_NC
        totals_3 = np.array([len(odds_NC), (~wrong_NC.any(axis=1)).sum(), invalid_NC.any(axis=1).sum()])
        right_NC = known_NC & ~wrong_NC
        cells = right_NC & positive_NC, wrong_NC & predicted_NC, wrong_NC & positive_NC, right_NC & ~positive_NC
        table = np.stack([cell_NC.sum(axis=0) for cell_NC in cells], axis=1)
        if self.layout.is_segmentation:
            return _without_scores(totals_3, table)
        odds_NC = np.where(known_NC, odds_NC, np.nan)
        return Predictions(totals_3, table, odds_NC, positive_NC, _sigmoid(odds_NC[known_NC]), positive_NC[known_NC])

    def _to_log_odds(self, scores: Floats) -> Floats:
        return np.log(scores) - np.log1p(-np.minimum(scores, 1)) if self.scores == "probabilities" else scores


def _pair_values(outputs: Floats, targets: Floats) -> Predictions:
    if not outputs.size == targets.size == len(targets):
        raise ConfigError(
            "PooledMetrics('regression') needs one prediction and one target per example",
            hint="give a predict function that selects them",
        )
    pairs_N2 = np.column_stack([outputs.ravel(), targets.ravel()])[~np.isnan(targets.ravel())]
    return replace(_without_scores(np.array([len(pairs_N2), 0, 0]), np.zeros(0, np.int64)), scores_NV=pairs_N2)


def _compare_to_rest(logits_NC: Floats) -> Floats:
    """Return each class's log-odds under the softmax, which keep their order where probabilities round to 0 or 1."""
    before_NC = np.logaddexp.accumulate(logits_NC, axis=1)
    after_NC = np.logaddexp.accumulate(logits_NC[:, ::-1], axis=1)[:, ::-1]
    none_N1 = np.full((len(logits_NC), 1), -np.inf)
    rest_NC: Floats = np.logaddexp(np.hstack([none_N1, before_NC[:, :-1]]), np.hstack([after_NC[:, 1:], none_N1]))
    return logits_NC - rest_NC


def _sigmoid(odds_N: Floats) -> Floats:
    return 1 / (1 + np.exp(-odds_N))


def _without_scores(totals_3: Integers, table: Integers) -> Predictions:
    return Predictions(totals_3, table, np.zeros((0, 0)), np.zeros((0, 0), bool), np.zeros(0), np.zeros(0, bool))


def _to_array(values: Any) -> npt.NDArray[np.float64]:
    if hasattr(values, "detach"):  # NumPy can read neither a tensor on a GPU nor bfloat16
        values = values.detach().cpu().double()
    return np.atleast_1d(np.asarray(values, np.float64))
