"""Task adapter for models given as named NumPy arrays. It does not require PyTorch."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cached_property
from itertools import chain
from typing import Any

import numpy as np
import numpy.typing as npt

from ...errors import ConfigError, InvalidUpdate, LayoutMismatch
from ...metrics.layout import CountLayout
from ...metrics.reported import flatten_metrics
from ...models.layout import Layout, Role, first_not_finite, infer_layout
from ...models.modelfile import Model
from ..task import EvaluationOutline, LocalResult, Measurement, TrainingJob
from ..training.algorithm.runner import with_proximal_term
from ..training.schedule import track_steps
from .continual.row_set import Rows, RowSet
from .pooled_metrics import PooledMetrics

Arrays = Mapping[str, npt.NDArray[Any]]
Trained = tuple[Arrays, int] | tuple[Arrays, int, Mapping[Any, Any]]
TrainOnRows = Callable[[dict[str, npt.NDArray[Any]], TrainingJob, Rows], Trained]


class ArrayTask:
    """A task that wraps any training code which takes and returns named arrays.

    ::

        def train(arrays, job):
            w = arrays["w"]
            for step in range(job.training.steps):
                gradients = job.correct_gradients({"w": w}, {"w": gradient(w)})  # for FedProx, SCAFFOLD and others
                w = w - job.training.learning_rate * gradients["w"]
                job.report(step + 1)
            return {"w": w}, len(x)

        task = ArrayTask(name="mine", initial=lambda seed: {"w": np.zeros(13)}, train=train)

    Args:
        name: Name by which plans refer to the task.
        initial: ``initial(seed)`` returns the initial arrays by name. It must be deterministic.
        train: ``train(arrays, job)`` receives writable copies in the dtypes of ``initial``. It returns the trained
            arrays (frozen ones may be omitted), the number of examples and optionally metrics. It must follow
            ``job.training``, ``job.seed`` and ``job.should_stop`` itself, and should call ``job.report(steps)``. The
            last reported value is taken as the step count, or 1 if there is none.
        evaluate: ``evaluate(arrays)`` returns the number of held-out examples and their mean metrics.
        roles: Roles by array name. By default, float arrays are trainable and integer arrays are counters.
        evaluate_examples: For private evaluation, ``evaluate_examples(arrays)`` returns the metrics of each held-out
            example, which must not depend on any other example.
        fingerprint_split: ``fingerprint_split(check)`` returns a digest of the held-out set, or "" if it overlaps the
            training set. It should regularly call ``check``, which raises to cancel.
        data: ``data()`` returns the training set as arrays with one row per example, such as (x, y). It is called in
            every round, and ``train`` receives the arrays as a third argument. EWC and replay need it.
        gradient: For EWC, ``gradient(arrays, rows)`` returns the gradients of the loss by name. ``rows`` has the arrays
            of ``data``, cut to one example.
        pooled_metrics: The ``PooledMetrics`` whose ``compute`` gives the results of ``evaluate`` and
            ``evaluate_examples``. Private evaluation and sites without held-out data need it to know the counts.
        evaluate_people: Like ``evaluate_examples``, but with the metrics of each person's examples in one list. It
            makes the person the unit of private evaluation, and ``fingerprint_split`` must then compare people.
    """

    def __init__(
        self,
        *,
        name: str,
        initial: Callable[[int], Arrays],
        train: Callable[[dict[str, npt.NDArray[Any]], TrainingJob], Trained] | TrainOnRows,
        evaluate: Callable[[dict[str, npt.NDArray[Any]]], tuple[int, Mapping[Any, Any]]] | None = None,
        roles: Mapping[str, Role] | None = None,
        evaluate_examples: Callable[[dict[str, npt.NDArray[Any]]], Iterable[Mapping[Any, Any]]] | None = None,
        fingerprint_split: Callable[[Callable[[], None]], str] | None = None,
        data: Callable[[], Sequence[npt.ArrayLike]] | None = None,
        gradient: Callable[[dict[str, npt.NDArray[Any]], Rows], Arrays] | None = None,
        pooled_metrics: PooledMetrics | None = None,
        evaluate_people: Callable[[dict[str, npt.NDArray[Any]]], Iterable[Sequence[Mapping[Any, Any]]]] | None = None,
    ) -> None:
        self._pooled_metrics = pooled_metrics
        self._name = name
        self._initial = initial
        self._train: Callable[..., Trained] = train
        self._data, self._gradient = data, gradient
        self._evaluate = evaluate
        self._has_held_out = any((evaluate, evaluate_examples, evaluate_people))
        self._roles = dict(roles or {})
        if evaluate_examples is not None:  # only then is this a PerExampleTask
            self.evaluate_examples = lambda model: evaluate_examples(self._arrays(model))
        if evaluate_people is not None:
            self.privacy_unit = "person"
            self.evaluate_people = lambda model: evaluate_people(self._arrays(model))
            self.evaluate_examples = lambda model: chain.from_iterable(evaluate_people(self._arrays(model)))
        if fingerprint_split is not None:
            self.fingerprint_split = fingerprint_split

    @property
    def name(self) -> str:
        """Name by which plans refer to the task."""
        return self._name

    def layout(self) -> Layout:
        """Return the layout of the initial arrays; raise ConfigError if none is trainable or a dtype is unsupported."""
        return self._layout

    def initial(self, seed: int) -> Model:
        """Create an initial model, deterministically from ``seed``."""
        return Model.of(self.layout(), {name: np.asarray(array) for name, array in self._initial(seed).items()})

    def train(self, received: Model, job: TrainingJob) -> LocalResult:
        """Call the training function on copies of the arrays and validate its result.

        Raises:
            LayoutMismatch: ``received`` or the trained arrays do not match the task's layout.
            InvalidUpdate: a trained value is not finite, or the number of examples is negative.
        """
        return self._train_on(received, job, None if self._data is None else self._read_rows())

    def open_training_set(self, _received: Model, _job: TrainingJob, check: Callable[[], None]) -> RowSet:
        """Return the single training examples, for EWC and replay. Raise ConfigError if the task has no ``data``."""
        return RowSet(self.name, self._read_rows(), self._train_on, self._differentiate, check)

    def _read_rows(self) -> Rows:
        if self._data is None:
            raise ConfigError(
                f"the plan's algorithm draws single examples, but task {self.name!r} does not expose its data",
                hint="pass data=lambda: (x, y) to ArrayTask, and take (x, y) as the third argument of train",
            )
        given = self._data()
        rows = tuple(map(np.asarray, given)) if isinstance(given, tuple | list) else ()
        if len({column.shape[:1] for column in rows}) != 1 or not rows[0].ndim:
            raise ConfigError(
                f"task {self.name!r}: data() must return a tuple of arrays with one row per example, such as (x, y)"
            )
        return rows

    def _differentiate(self, model: Model) -> Callable[[Rows], npt.NDArray[Any]]:
        arrays, gradient = self._arrays(model), self._gradient
        if gradient is None:
            raise ConfigError(
                f"the plan's algorithm needs the gradients of single examples, which task {self.name!r} lacks",
                hint="pass gradient=lambda arrays, rows: {name: gradient} to ArrayTask",
            )
        trainable = [tensor.name for tensor in self.layout().of(Role.TRAINABLE)]

        def flatten(rows: Rows) -> npt.NDArray[Any]:
            found = gradient(arrays, rows)
            for name in trainable:
                if name not in found or np.shape(found[name]) != arrays[name].shape:
                    raise LayoutMismatch(f"task {self.name!r} returned no gradient with the shape of array {name!r}")
            return np.concatenate([np.ravel(found[name]) for name in trainable])

        return flatten

    def _train_on(self, received: Model, job: TrainingJob, rows: Rows | None) -> LocalResult:
        tracked_job, num_steps = track_steps(with_proximal_term(received, job))
        arrays, num_examples, *rest = self._train(
            self._arrays(received), tracked_job, *(() if rows is None else (rows,))
        )
        unknown = sorted(arrays.keys() - {tensor.name for tensor in self.layout().tensors})
        if unknown:
            raise LayoutMismatch(f"task {self.name!r} returned an array {unknown[0]!r} that its initial model lacks")
        for name, array in arrays.items():
            if first_not_finite(np.asarray(array)) is not None:
                raise InvalidUpdate(
                    f"task {self.name!r}: array {name!r} holds values that are not finite",
                    hint="lower the learning rate, or look for broken examples in the data",
                )
        if num_examples < 0:
            raise InvalidUpdate(f"task {self.name!r} trained on {num_examples} examples, expected 0 or more")
        return LocalResult(
            model=Model.of(self.layout(), arrays, received.frozen),
            num_examples=int(num_examples),
            num_steps=num_steps(),
            metrics=flatten_metrics(rest[0] if rest else {}, num_examples),
        )

    def describe_counts(self, _model: Model) -> CountLayout | None:
        """Return the layout of the pooled metrics, if the task has them."""
        return self._pooled_metrics.layout if self._pooled_metrics else None

    def outline_evaluation(self) -> EvaluationOutline:
        """Describe the evaluation without running it."""
        if self._pooled_metrics is None:
            return EvaluationOutline(has_held_out=self._has_held_out, may_count=False)
        return EvaluationOutline(has_held_out=self._has_held_out, counts=self._pooled_metrics.layout)

    def evaluate(self, model: Model) -> Measurement:
        """Call the evaluation function, or return an empty result if there is none."""
        arrays = self._arrays(model)
        num_examples, metrics = self._evaluate(arrays) if self._evaluate else (0, {})
        return Measurement(num_examples=int(num_examples), metrics=flatten_metrics(metrics, num_examples))

    @cached_property
    def _layout(self) -> Layout:
        arrays = {name: np.asarray(array) for name, array in self._initial(0).items()}
        unknown = sorted(self._roles.keys() - arrays.keys())
        if unknown:
            raise ConfigError(f"task {self.name!r} lists {unknown[0]!r} in roles, but its model has no such array")
        return infer_layout(arrays, self._roles)

    def _arrays(self, model: Model) -> dict[str, npt.NDArray[Any]]:
        model.layout.require(self.layout(), f"task {self.name!r}")
        views = model.arrays()
        arrays: dict[str, npt.NDArray[Any]] = {}
        for tensor in self.layout().tensors:
            if tensor.role is Role.FROZEN:
                flat = np.frombuffer(model.frozen[tensor.name], tensor.dtype)
                arrays[tensor.name] = flat.reshape(tensor.shape).copy()
            else:
                arrays[tensor.name] = views[tensor.name].astype(tensor.dtype)
        return arrays
