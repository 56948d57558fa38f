"""Task adapter for linear scikit-learn estimators that support ``partial_fit``."""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal, cast

import numpy as np
import numpy.typing as npt

from ...core.extras import explain_imports

with explain_imports():
    from sklearn.base import clone, is_classifier
    from sklearn.metrics import log_loss, mean_squared_error
    from sklearn.pipeline import Pipeline

from ...algorithms.interface.correction import Term
from ...core.parameters import current_parameters
from ...errors import ConfigError
from ...metrics.layout import REGRESSION
from ...models.modelfile import Model
from ...plan import LocalTraining
from ..data.held_out.keys import SplitDigest
from ..data.people.contents import shorten
from ..data.people.disjoint import fingerprint_held_out
from ..data.people.evaluation import order_by_person
from ..data.people.identifiers import People, group_by_person
from ..task import EvaluationOutline, LocalResult, ObservedPredictions, TrainingJob
from ..training.class_numbering import DeclaredNames, TaskClasses
from ..training.schedule import batches, must_stop, planned_steps
from .array_task import ArrayTask
from .pooled_metrics import PooledMetrics, Scores

log = logging.getLogger(__name__)

# The adapter sets or relies on these, so a plan's value would have no effect or break the exchange of weights.
_FIXED_PARAMETERS = frozenset({"average", "eta0", "learning_rate", "random_state", "shuffle", "warm_start"})

Table = tuple[npt.ArrayLike, npt.ArrayLike]
Arrays = dict[str, npt.NDArray[Any]]


def sklearn_task(
    *,
    name: str,
    estimator: Any,
    num_features: int,
    data: Callable[[], Table],
    test_data: Callable[[], Table] | None = None,
    classes: Sequence[Any] | None = None,
    person: str | int | Callable[[Any], Any] | Literal[False] | None = None,
) -> ArrayTask:
    """Create a task from a linear estimator with ``partial_fit``, such as ``SGDClassifier``.

    The model consists of ``coef_`` and ``intercept_``, initially zero. Each step passes one batch to ``partial_fit``;
    SGD estimators then update once per *example*. Set regularisation on the estimator (``penalty``, ``alpha``).
    Estimators with ``eta0`` use the plan's learning rate as a constant rate. Entries of the plan's
    ``[training.parameters]`` that name a parameter of the estimator, such as ``alpha``, override it. The gradient
    correction of ``proximal_mu`` or ``[algorithm]`` is applied after each batch.

    Scale the features alike at all sites. For ``LogisticRegression``, ``Ridge`` and other estimators without
    ``partial_fit``, use the tabular task (docs/extensions/tabular.md).

    Classifiers report "loss" (log loss, or the error rate without ``predict_proba``) and the metrics of
    ``PooledMetrics``, with the classes in sorted order. Regressors report "loss" (mean squared error).

    Args:
        name: Name by which plans refer to the task.
        estimator: An unfitted estimator. It is cloned, never modified.
        num_features: Number of columns of X, needed to create the model without data.
        data: Returns the training data (X, y), with X of shape (N, num_features). It is called in every round.
        test_data: Returns the held-out data (X, y).
        classes: For classifiers, all labels that can occur at any site. Must be the same at every site.
        person: The column of X with each row's person ID, by name or position; it is no feature, and does not count
            in ``num_features``. Or a function that takes X and returns the IDs. Private evaluation and the check that
            the two sets are disjoint then work per person. False declares that each row is a different person. A
            site with a privacy budget needs one of these for noisy metrics.

    Raises:
        ConfigError: the estimator is not linear, lacks ``partial_fit``, averages its weights, or needs ``classes``.
    """
    stated = person
    person = None if person is False else person  # False equals the position 0
    linear = _LinearAdapter(name, estimator, num_features, None if classes is None else tuple(classes), person)
    linear.check()

    def held_out() -> Table:
        return linear.drop_ids(cast("Callable[[], Table]", test_data)())

    def evaluate_people(arrays: Arrays) -> Iterator[list[dict[str, float]]]:
        if test_data is not None:
            table = test_data()
            rows = list(linear.evaluate_rows(arrays, linear.drop_ids(table)))
            yield from ([rows[index] for index in own] for own in order_by_person(linear.find_people(table)))

    def look_up_parameters() -> None:
        """Look up every name that the task reads in the plan's parameters, for the search for misspelt ones."""
        data()
        if test_data is not None:
            test_data()
        parameters = current_parameters()
        for key in estimator.get_params().keys() - _FIXED_PARAMETERS:
            parameters.get(key)

    task = _EstimatorTask(
        name=name,
        initial=lambda _seed: linear.zeros(),
        train=lambda arrays, job, rows: linear.train(arrays, (rows[0], rows[1]), job),
        data=lambda: linear.to_arrays(linear.drop_ids(data())),
        gradient=lambda arrays, rows: linear.differentiate(arrays, (rows[0], rows[1])),
        evaluate=None if test_data is None else lambda arrays: linear.evaluate(arrays, held_out()),
        evaluate_examples=lambda arrays: () if test_data is None else linear.evaluate_rows(arrays, held_out()),
        evaluate_people=None if person is None else evaluate_people,
        fingerprint_split=None if test_data is None else lambda check: linear.fingerprint(data(), test_data(), check),
        pooled_metrics=linear.build_pooled_metrics(estimator),
    )
    task.look_up_parameters, task.person = look_up_parameters, stated
    if test_data is not None:
        task.open_records = lambda *, held_out: linear.list_rows(test_data() if held_out else data())
    if classes is not None and all(isinstance(label, str) and label for label in classes):
        task.labels = tuple(sorted(set(map(str, classes))))  # the order of the estimator's outputs
    return task


class _EstimatorTask(ArrayTask):
    labels: tuple[str, ...] = ()
    person: object  # see ``get_person``
    open_records: Callable[..., Any]  # see ``RecordsTask``
    look_up_parameters: Callable[[], None]  # see ``FindFaults``
    _can_run_examples_alone = True  # see ``find_own_code_obstacle``

    def describe_classes(self, *, probe: bool = False) -> TaskClasses | None:  # noqa: ARG002  (it has no batches)
        """Return the class names, if ``classes`` holds strings."""
        if not self.labels:
            return None
        return TaskClasses(DeclaredNames(self.labels, is_explicit=True, num_classes=len(self.labels)))

    def initial(self, seed: int) -> Model:
        """Create the model of zeros, with the class names."""
        return super().initial(seed).with_labels(self.labels)

    def outline_evaluation(self) -> EvaluationOutline:
        """Describe the evaluation without running it."""
        outline = replace(super().outline_evaluation(), has_held_out=self._evaluate is not None)
        if outline.counts is None:
            return replace(outline, metrics=("loss",), find_predictions=lambda: ObservedPredictions(REGRESSION))
        return replace(outline, metrics=("loss", *outline.counts.metrics))

    def train(self, received: Model, job: TrainingJob) -> LocalResult:
        """Train, and report the effective learning rates: ``partial_fit`` takes one step per example of a batch."""
        result = super().train(received, job)
        steps = batches(job.seed, result.num_examples, job.training.batch_size, 0, result.num_steps)
        return replace(result, learning_rates=tuple(job.training.learning_rate * len(rows) for _, rows in steps))


@dataclass(frozen=True, slots=True)
class _LinearAdapter:
    task: str
    estimator: Any
    num_features: int
    classes: tuple[Any, ...] | None
    person: str | int | Callable[[Any], Any] | None = None

    def find_people(self, table: Table) -> People:
        ids = list(self.person(table[0]) if callable(self.person) else self._take_column(table[0])[0])
        if len(ids) != len(np.asarray(table[1])):
            raise ConfigError(f"task {self.task!r}: the person function must return one ID for each row of X")
        return group_by_person(ids)

    def drop_ids(self, table: Table) -> Table:
        return table if self.person is None or callable(self.person) else (self._take_column(table[0])[1], table[1])

    def _take_column(self, x: Any) -> tuple[Any, Any]:
        """Return the person IDs and the other columns."""
        person: Any = self.person
        try:
            if hasattr(x, "iloc"):
                name = person if isinstance(person, str) else x.columns[person]
                return x[name].to_numpy(), x.drop(columns=name)
            cells = x if isinstance(x, np.ndarray) else np.array(x, object)
            return cells[:, person], np.delete(cells, person, axis=1)
        except LookupError:
            raise ConfigError(
                f"task {self.task!r}: X has no column {person!r} with person IDs",
                hint="a name needs a data frame; for an array, give the column's position",
            ) from None

    def build_pooled_metrics(self, estimator: Any) -> PooledMetrics | None:
        if self.classes is None or not is_classifier(estimator):
            return None
        scores: Scores = "probabilities" if hasattr(estimator, "predict_proba") else "margins"
        return PooledMetrics("multiclass", len(set(self.classes)), scores=scores)

    def check(self) -> None:
        kind = type(self.estimator).__name__
        if not hasattr(self.estimator, "partial_fit"):
            raise ConfigError(
                f"task {self.task!r}: {kind} has no partial_fit, so it cannot continue from a received model, and the "
                f"average of the sites' own fits can be far from the pooled fit; {_suggest_replacement(self.estimator)}"
            )
        if is_classifier(self.estimator) and (self.classes is None or len(set(self.classes)) < 2):
            raise ConfigError(
                f"task {self.task!r}: a classifier needs at least two classes, got {self.classes}",
                hint="give classes=(…), the same at every site",
            )
        if self.estimator.get_params().get("average"):
            raise ConfigError(
                f"task {self.task!r}: {kind} averages its weights over the steps (averaged SGD), "
                "which sklearn_task does not support",
                hint="set average=False",
            )
        if not hasattr(self.prime(self.estimator), "coef_"):
            raise ConfigError(
                f"task {self.task!r}: {kind} has no coef_ and intercept_, so it is not linear",
                hint="wrap the estimator in an ArrayTask",
            )

    def prime(self, estimator: Any) -> Any:
        """Return a clone fitted on one all-zero row, so that all fitted attributes exist."""
        fresh = clone(estimator)
        row = np.zeros((1, self.num_features))
        if self.classes is None:
            return fresh.partial_fit(row, np.zeros(1))
        return fresh.partial_fit(row, np.asarray(self.classes[:1]), classes=np.unique(self.classes))

    def zeros(self) -> Arrays:
        fitted = self.prime(self.estimator)
        return {"coef": np.zeros_like(fitted.coef_), "intercept": np.zeros_like(np.atleast_1d(fitted.intercept_))}

    def load(self, arrays: Arrays, estimator: Any) -> Any:
        fitted = self.prime(estimator)
        fitted.coef_ = np.ascontiguousarray(arrays["coef"])
        fitted.intercept_ = np.ascontiguousarray(arrays["intercept"])
        return fitted

    def train(self, arrays: Arrays, table: Table, job: TrainingJob) -> tuple[Arrays, int, dict[str, float]]:
        fitted = self.load(arrays, self.configure(job))
        x, y = self.to_arrays(table)
        started = job.clock.monotonic()
        last = planned_steps(job.training, len(x))
        done = 0
        job.report(0)  # so that stopping at once counts as no step
        for step, indices in batches(job.seed, len(x), job.training.batch_size, 0, last):
            if must_stop(job, job.clock.monotonic() - started):
                break
            fitted.partial_fit(x[indices], y[indices])
            if job.corrector:
                _correct(fitted, job.corrector.take_terms(), job.training.learning_rate * len(indices))
            done = step + 1
            job.report(done)
        if not done:
            return arrays, 0, {}
        return (
            {"coef": fitted.coef_, "intercept": fitted.intercept_},
            len(x),
            {"loss": _compute_loss(fitted, x, y)},
        )

    def differentiate(self, arrays: Arrays, row: Table) -> Arrays:
        """Return the gradient of one row's loss, from the change that a step of ``partial_fit`` makes at rate 1."""
        known = self.estimator.get_params()
        step = {"eta0": 1.0, "learning_rate": "constant", "penalty": None}
        estimator = self.override(current_parameters()).set_params(**{key: step[key] for key in step if key in known})
        fitted = self.load({name: values.copy() for name, values in arrays.items()}, estimator).partial_fit(*row)
        return {name: values - getattr(fitted, f"{name}_") for name, values in arrays.items()}

    def evaluate(self, arrays: Arrays, table: Table) -> tuple[int, dict[str, float]]:
        x, y = self.to_arrays(table)
        return len(x), self.compute_metrics(self.load(arrays, self.override(current_parameters())), x, y) if len(
            x
        ) else {}

    def evaluate_rows(self, arrays: Arrays, table: Table) -> Iterator[dict[str, float]]:
        (x, y), fitted = self.to_arrays(table), self.load(arrays, self.override(current_parameters()))
        for row in range(len(x)):
            try:
                yield self.compute_metrics(fitted, x[row : row + 1], y[row : row + 1])
            except ValueError:  # NaN or an unknown label; a failed evaluation would reveal the row
                yield {}

    def list_rows(self, table: Table) -> list[tuple[Any, Any]]:
        """Return the features and the target of each row."""
        return list(zip(*self.to_arrays(self.drop_ids(table)), strict=True))

    def fingerprint(self, training: Table, held_out: Table, check: Callable[[], None]) -> str:
        """Return the SHA-256 of the held-out rows, or "" if one of them, or its person, is also trained on."""

        def hash_rows(table: Table) -> Iterator[bytes]:
            for features, target in self.list_rows(table):
                check()
                label = target if self.classes is None else (*self.classes, target).index(target)
                yield hashlib.sha256(np.append(features, label).astype(np.float32).tobytes()).digest()

        rows = np.frombuffer(b"".join(hash_rows(held_out)), "V32")
        digests = np.unique(rows)
        if self.person is not None:
            return fingerprint_held_out(self.find_people(training), self.find_people(held_out), digests)
        keys = shorten(np.frombuffer(b"".join(hash_rows(training)), "V32")), shorten(rows)
        if np.isin(*keys).any():
            return ""
        return SplitDigest.of(hashlib.sha256(digests.tobytes()).hexdigest(), *keys)

    def compute_metrics(self, fitted: Any, x: npt.NDArray[Any], y: npt.NDArray[Any]) -> dict[str, float]:
        loss = {"loss": _compute_loss(fitted, x, y)}
        if (pooled := self.build_pooled_metrics(fitted)) is None:
            return PooledMetrics("regression").compute(fitted.predict(x), y).with_values(loss)
        if not np.isin(y, fitted.classes_).all():
            raise ValueError("a held-out label is not among the task's classes")
        margins = fitted.decision_function(x)
        scores = margins if pooled.scores == "margins" else fitted.predict_proba(x)
        predicted = margins > 0 if margins.ndim == 1 else margins.argmax(axis=1)
        return loss | pooled.compute(scores, np.searchsorted(fitted.classes_, y), predicted)

    def override(self, parameters: Mapping[str, Any]) -> Any:
        """Return a clone with those of the plan's parameters that the estimator has."""
        chosen = {name: value for name, value in parameters.items() if name in self.estimator.get_params()}
        if fixed := sorted(chosen.keys() & _FIXED_PARAMETERS):
            raise ConfigError(
                f"task {self.task!r}: training.parameters cannot set {fixed[0]}, which sklearn_task controls",
                hint="remove it; the plan's training.learning_rate and seed set the learning rate and the shuffling",
            )
        estimator = clone(self.estimator).set_params(**chosen)
        try:
            if chosen:
                self.prime(estimator)  # on a row of zeros, so that the error quotes no data
        except (ValueError, TypeError) as error:
            raise ConfigError(f"task {self.task!r}: invalid training.parameters: {error}") from None
        return estimator

    def configure(self, job: TrainingJob) -> Any:
        """Return a clone with the plan's parameters and learning rate, and the job's seed."""
        _validate_training(job.training, self.task)
        known = self.estimator.get_params()
        if job.round == 1 and (unknown := sorted(job.training.parameters.keys() - known.keys())):
            kind = type(self.estimator).__name__
            log.warning("%s has no parameters %s, so only the data functions can use them", kind, ", ".join(unknown))
        wanted = {
            "eta0": job.training.learning_rate,
            "learning_rate": "constant",
            "random_state": job.seed % (1 << 32),
            "shuffle": False,
        }
        if job.corrector and "eta0" not in known:
            raise ConfigError(
                f"task {self.task!r}: {type(self.estimator).__name__} has no learning rate, so it cannot apply the "
                "gradient correction of proximal_mu or [algorithm]",
                hint="use SGDClassifier or SGDRegressor",
            )
        if "eta0" not in known:
            del wanted["learning_rate"]
        estimator = self.override(job.training.parameters)
        return estimator.set_params(**{key: value for key, value in wanted.items() if key in known})

    def to_arrays(self, table: Table) -> tuple[npt.NDArray[Any], npt.NDArray[Any]]:
        # The model is float64, and scikit-learn requires the data to have the same dtype.
        x, y = np.asarray(table[0], np.float64), np.asarray(table[1])
        if x.ndim != 2 or x.shape[1] != self.num_features or y.shape != (len(x),):
            raise ConfigError(
                f"task {self.task!r}: the data has shapes {x.shape} and {y.shape}, "
                f"expected (N, {self.num_features}) and (N,)"
            )
        return x, y


def _suggest_replacement(estimator: Any) -> str:
    """Name the tabular model that is nearest to an estimator, or to the last step of a pipeline."""
    final = estimator[-1] if isinstance(estimator, Pipeline) else estimator
    if not any(kind.__module__.startswith("sklearn.linear_model.") for kind in type(final).__mro__):
        return 'use the tabular task with model = "mlp" (docs/extensions/tabular.md), or write an ArrayTask'
    model, sgd = ("logistic", 'SGDClassifier(loss="log_loss")') if is_classifier(final) else ("linear", "SGDRegressor")
    return (
        f'use the tabular task with model = "{model}", which also standardises the features '
        f"(docs/extensions/tabular.md), or pass {sgd} with features that all sites scale alike"
    )


def _compute_loss(fitted: Any, x: npt.NDArray[Any], y: npt.NDArray[Any]) -> float:
    if not is_classifier(fitted):
        return float(mean_squared_error(y, fitted.predict(x)))
    if not hasattr(fitted, "predict_proba"):
        return 1.0 - float(np.mean(fitted.predict(x) == y))
    return float(log_loss(y, fitted.predict_proba(x), labels=fitted.classes_))


def _correct(fitted: Any, terms: Mapping[str, Term], rate: float) -> None:
    """Take a proximal step on the algorithm's correction, which is stable at any rate."""
    for name, term in terms.items():
        weights = getattr(fitted, f"{name}_")
        weights -= rate * term.add_to(None, weights) / (1 + rate * term.strength)


def _validate_training(training: LocalTraining, task: str) -> None:
    """Raise ConfigError for training settings that ``partial_fit`` does not support."""
    if training.optimizer != "sgd" or training.momentum:
        raise ConfigError(
            f"task {task!r}: the estimator has its own optimizer and cannot use {training.optimizer} "
            f"with momentum {training.momentum}",
            hint='set optimizer = "sgd" and momentum = 0, or write the model as a TorchTask',
        )
    if training.max_gradient_norm or training.schedule != "constant" or training.warmup_steps:
        raise ConfigError(
            f"task {task!r}: partial_fit does not support max_gradient_norm, schedule or warmup_steps",
            hint="remove them from the plan, or write the model as a TorchTask",
        )
    if training.weight_decay:
        raise ConfigError(
            f"task {task!r}: partial_fit cannot apply weight_decay ({training.weight_decay})",
            hint="set weight_decay = 0, and use the estimator's penalty and alpha instead",
        )
