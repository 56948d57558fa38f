"""The built-in tabular task. A run's model tells it the columns, their encoding and the architecture.

Shape suffixes: R rows, I inputs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal

import numpy as np

from ....algorithms.personal.base import LAST_ROW
from ....algorithms.private_training.fixed import calibrate_dp_sgd
from ....client_sdk.task import DpSgdParameters, EvaluationOutline, LocalResult, Measurement, TrainingJob
from ....client_sdk.tasks.continual.row_set import RowSet
from ....client_sdk.tasks.person import TABLE_REFUSAL
from ....client_sdk.tasks.pooled_metrics import PooledMetrics
from ....client_sdk.training.algorithm.runner import with_proximal_term
from ....client_sdk.training.schedule import list_rates, planned_steps
from ....columns.dictionary import hash_dictionary
from ....core.extensions import TABULAR_TASK
from ....core.parameters import DICTIONARY, current_parameters
from ....errors import ConfigError
from ....metrics.layout import CountLayout
from ....metrics.predictions import CountedMetrics
from ....models.layout import Layout, Role, names
from ....models.modelfile import Model
from ....privacy.guarantee import Coverage
from ..model import Dimensions, TabularModel
from ..network import Floats, Inputs, sum_gradients
from ..preprocessing import Classes, Preprocessing
from .rows import RegisteredRows, Rows
from .training import choose_block_rows, require_supported, train_rows


class TabularTask:
    """The task of tabular plans.

    Args:
        read: Returns the rows with the given columns, or refuses. It returns the same object while they are unchanged.
        initial: The initial model, in a simulation. A site always receives it from the server.
        find_person: Returns the ``person`` of the table with the given columns, without reading it.
    """

    name = TABULAR_TASK
    person_refusal = TABLE_REFUSAL
    _can_run_examples_alone = True  # see ``find_own_code_obstacle``

    def __init__(
        self,
        read: Callable[[Sequence[str]], Rows],
        initial: Model | None = None,
        find_person: Callable[[Sequence[str]], str | Literal[False] | None] | None = None,
    ) -> None:
        self._read, self._initial, self._find_person = read, initial, find_person
        self._encoded: tuple[Rows, Preprocessing, Inputs, Floats] | None = None
        self._is_checked = False  # whether the encoded rows have passed a strict check of the dictionary

    def layout(self) -> Layout:
        """Return the layout of the initial model."""
        return self.initial(0).layout

    def layout_for(self, parameters: Mapping[str, Any]) -> Layout:
        """Return the layout of the model in a run with these parameters."""
        return Dimensions.from_parameters(parameters).layout

    def initial(self, _seed: int) -> Model:
        """Return the model that was given; raise ConfigError if there is none."""
        if self._initial is None:
            raise ConfigError("the tabular task has no model of its own: submit a plan with a [tabular] table")
        return self._initial

    def frozen_tensors(self) -> Mapping[str, bytes]:
        """Return nothing, because the preprocessing always comes from the server."""
        return {}

    def list_head(self, layout: Layout) -> list[str]:
        """Return the head for "fedper": the output layer of an MLP, or the intercept of a linear model."""
        *hidden, output = names(layout.of(Role.TRAINABLE))
        return [output if hidden else output + LAST_ROW]

    def train(self, received: Model, job: TrainingJob) -> LocalResult:
        """Train with SGD on the training rows that have a target."""
        return self._train_on(received, job, self._read_labelled(received, job))

    def open_training_set(self, received: Model, job: TrainingJob, check: Callable[[], None]) -> RowSet:
        """Return the encoded training rows that have a target, for EWC and replay."""
        return RowSet(self.name, self._read_labelled(received, job), self._train_on, _differentiate, check)

    def _read_labelled(self, received: Model, job: TrainingJob) -> tuple[Inputs, Floats]:
        _, inputs_RI, targets_R = self._prepare(received, held_out=False, strict=job.privacy is None)
        known_R = ~np.isnan(targets_R)
        return inputs_RI[known_R], targets_R[known_R]

    def _train_on(self, received: Model, job: TrainingJob, rows: Sequence[Any]) -> LocalResult:
        require_supported(job := with_proximal_term(received, job))
        if not (count := len(rows[0])):
            return LocalResult(model=received, num_examples=0, num_steps=0)
        trained, num_steps = train_rows(TabularModel.from_model(received), rows[0], rows[1], job, None)
        rates = list_rates(job, num_steps, planned_steps(job.training, count))
        return LocalResult(
            model=_repack(trained, received), num_examples=count, num_steps=num_steps, learning_rates=rates
        )

    def private_terms(self, job: TrainingJob) -> DpSgdParameters:
        """Compute the DP-SGD parameters from the plan alone, after checking that its columns can be read."""
        if job.privacy is None:
            raise ConfigError("DP-SGD needs privacy settings, but job.privacy is None")
        require_supported(job)
        dimensions = Dimensions.from_parameters(job.training.parameters)
        unit = self._read_unit(job.training.parameters)
        return replace(calibrate_dp_sgd(job.privacy, job.training, dimensions.rows_per_site, job.rounds), unit=unit)

    @property
    def privacy_unit(self) -> Coverage:
        """The unit of differential privacy in the current run."""
        return self._read_unit(current_parameters())

    @property
    def person(self) -> str | Literal[False] | None:
        """The ``person`` of the current run's table, which is not read."""
        return self._find_person(_list_columns(current_parameters())) if self._find_person else False

    def outline_evaluation(self) -> EvaluationOutline:
        """Describe the evaluation without reading the table."""
        if self._find_person is None:
            return EvaluationOutline()
        return EvaluationOutline(unit="both" if self.person else "example")

    def _read_unit(self, parameters: Mapping[str, Any]) -> Coverage:
        return "both" if self._read(_list_columns(parameters)).names_people else "example"

    def train_privately(self, received: Model, job: TrainingJob) -> LocalResult:
        """Train with DP-SGD. The reported number of examples is the plan's, so the true one stays at the site."""
        private, job = self.private_terms(job), with_proximal_term(received, job)
        trained, num_steps = train_rows(*self._prepare(received, held_out=False), job, private)
        return LocalResult(
            model=_repack(trained, received),
            num_examples=private.num_examples,
            num_steps=num_steps,
            learning_rates=list_rates(job, num_steps, private.steps),
        )

    def evaluate(self, model: Model) -> Measurement:
        """Return the metrics of the held-out rows that have a target."""
        scores, outputs_RO, targets_R = self._score(model, private=False)
        means = {name: float(one.mean()) for name, one in scores.items() if len(targets_R)}
        pooled = _find_pooled_metrics(model)
        if means and pooled.kind != "regression":
            means = means | pooled.compute(outputs_RO, targets_R)
        elif means:
            means = pooled.compute(outputs_RO, targets_R).with_values(means)
        return Measurement(num_examples=len(targets_R), metrics=means)

    def describe_counts(self, model: Model) -> CountLayout | None:
        """Return the layout of the pooled metrics."""
        return _find_pooled_metrics(model).layout

    def evaluate_examples(self, model: Model) -> Iterator[Mapping[str, float]]:
        """Yield the metrics of each held-out row that has a target."""
        (scores, outputs_RO, targets_R), pooled = self._score(model, private=True), _find_pooled_metrics(model)
        for row, values in enumerate(zip(*(one.tolist() for one in scores.values()), strict=True)):
            means, alone = dict(zip(scores, values, strict=True)), slice(row, row + 1)
            yield CountedMetrics(means, pooled.layout, [pooled.reduce(outputs_RO[alone], targets_R[alone])])

    def fingerprint_split(self, _check: Callable[[], None]) -> str:
        """Return a digest of the held-out rows."""
        return self._read(_list_columns(current_parameters())).split

    def _score(self, received: Model, *, private: bool) -> tuple[dict[str, Floats], Floats, Floats]:
        """Return the metrics, outputs and targets of each held-out row that has a target."""
        model, inputs_RI, targets_R = self._prepare(received, held_out=True)
        known_R = ~np.isnan(targets_R)
        target = model.preprocessing.target
        scale = 1.0 if isinstance(target, Classes) else target.scale
        with np.errstate(all="ignore"):
            outputs_RO = model.compute_outputs(inputs_RI[known_R], choose_block_rows(private=private))
            return model.score_rows(outputs_RO, targets_R[known_R]), scale * outputs_RO, scale * targets_R[known_R]

    def _prepare(self, received: Model, *, held_out: bool, strict: bool = False) -> tuple[TabularModel, Inputs, Floats]:
        """Unpack the model, and encode the training or held-out rows. Unless ``strict``, no cell can cause an error."""
        model, columns = TabularModel.from_model(received), _list_columns(current_parameters())
        preprocessing = model.preprocessing
        if columns != [preprocessing.target.column, *preprocessing.feature_names]:  # the policy checks the parameters
            raise ConfigError("the model reads other columns than the plan's parameters target and features name")
        # The approval of a study covers its parameters, but not its model.
        if hash_dictionary(preprocessing.dictionary) != current_parameters().get(DICTIONARY):
            raise ConfigError("the model has another data dictionary than the plan")
        rows = self._read(columns)
        if self._encoded is None or self._encoded[:2] != (rows, preprocessing) or (strict and not self._is_checked):
            values = rows.select_columns(preprocessing.dictionary, strict=strict, target=columns[0])
            encoded = preprocessing.encode_features(values), preprocessing.encode_target(values)
            self._encoded, self._is_checked = (rows, preprocessing, *encoded), strict
        inputs_RI, targets_R = self._encoded[2:]
        chosen_R = rows.held_out_R == held_out
        return model, inputs_RI[chosen_R], targets_R[chosen_R]


def build_task(home: str) -> TabularTask:
    """Return the task that trains on the tables registered at the site in ``home``."""
    rows = RegisteredRows(Path(home))
    return TabularTask(rows.read, find_person=rows.find_person)


def _find_pooled_metrics(model: Model) -> PooledMetrics:
    target = TabularModel.from_model(model).preprocessing.target
    if isinstance(target, Classes):
        return PooledMetrics("multiclass", len(target.labels))
    return PooledMetrics("regression")


def _list_columns(parameters: Mapping[str, Any]) -> list[str]:
    features = parameters.get("features")
    return [str(name) for name in (parameters.get("target"), *(features if isinstance(features, list) else ()))]


def _differentiate(received: Model) -> Callable[[Sequence[Any]], Floats]:
    model = TabularModel.from_model(received)
    classifies = isinstance(model.preprocessing.target, Classes)
    return lambda rows: np.concatenate(
        [part.reshape(-1) for part in sum_gradients(model.layers, rows[0], rows[1], classifies=classifies)]
    )


def _repack(trained: TabularModel, received: Model) -> Model:
    flat = np.concatenate([layer.reshape(-1) for layer in trained.layers])
    return replace(received, trainable_D=flat.astype(np.float32))
