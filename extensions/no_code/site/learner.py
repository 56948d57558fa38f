"""The ``Learner`` and the ``Network`` of the tabular task. Shape suffixes: R rows, I inputs, O outputs."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

import numpy as np

from ....client_sdk.adaptation.averaging import measure_columns
from ....client_sdk.adaptation.likelihood import Family
from ....client_sdk.adaptation.regression import Records
from ....client_sdk.adaptation.scores import Optimizer, ScoreCollector, Scores
from ....client_sdk.task import TrainingJob
from ....client_sdk.tasks.pooled_metrics import PooledMetrics
from ....metrics.ranks import Floats, Integers
from ....models.modelfile import Model
from ..model import TabularModel
from ..network import Inputs, forward, initialise
from ..preprocessing import MAX_DEVIATIONS, Classes, Numeric
from .task import TabularTask

UNCLIPPED = 2.0**60  # a scale that neither clips nor rounds a value


class TabularLearner:
    """The rows that have a target, centred as ``model`` does. The task has already made one row of each person's."""

    optimizer: Optimizer = "sgd"
    is_whole = True

    def __init__(self, task: TabularTask, model: Model) -> None:
        self._task = task
        self._rows = {}
        self._model = TabularModel.from_model(model)
        wide = _set_scales(model, np.full(self._model.preprocessing.num_inputs, UNCLIPPED))
        for held_out in (False, True):
            _, inputs_RI, targets_R = task._prepare(wide, held_out=held_out)
            known_R = ~np.isnan(targets_R)
            self._rows[held_out] = inputs_RI[known_R] * _list_scales(wide).astype(np.float32), targets_R[known_R]
        self.is_linear = len(self._model.layers) == 1
        self.offset_O = np.zeros(self._model.preprocessing.num_outputs)
        self.family: Family | None = "normal"
        if isinstance(self._model.preprocessing.target, Classes):
            self.family = "sigmoid" if len(self.offset_O) == 1 else "softmax"

    def list_people(self, *, held_out: bool) -> Integers:
        return np.arange(len(self._rows[held_out][1]))

    def build_initial(self, seed: int) -> Model:
        widths = [self._model.preprocessing.num_inputs, *(layer.shape[1] for layer in self._model.layers)]
        return replace(self._model, layers=initialise(widths, seed)).to_model()

    def open_network(self, model: Model) -> TabularLearner:  # noqa: ARG002
        return self

    def lacks_labels(self, model: Model) -> bool:  # noqa: ARG002
        return False

    def read(self, model: Model, examples: Integers, *, held_out: bool = False) -> Records:
        inputs_RI, targets_R = (part[examples].astype(np.float64) for part in self._rows[held_out])
        targets_RO = targets_R[:, None]
        if self.family == "softmax":
            targets_RO = np.eye(len(self.offset_O))[targets_R.astype(int)]
        return Records(inputs_RI, self.run(model, inputs_RI)[0], targets_RO)

    def rescale(self, model: Model, inputs_NF: Floats) -> tuple[Model, Callable[[Floats], Floats]]:
        # A noisy scale can be so small that most of a column is clipped.
        centre_I, deviation_I = measure_columns(inputs_NF)
        model = _set_scales(model, np.maximum(_list_scales(model), np.hypot(centre_I, deviation_I)))
        return model, partial(_encode, model)

    def view_head(self, model: Model) -> tuple[Floats, Floats]:
        *_, head = model.arrays().values()
        return head[:-1], head[-1]

    def run(self, model: Model, inputs_NF: Floats) -> tuple[Floats, Callable[[Floats], Floats]]:
        layers = [layer.astype(np.float64) for layer in model.arrays().values()]
        *values, outputs_RO = forward(layers, _encode(model, inputs_NF))

        def backward(errors_RO: Floats) -> Floats:
            gradients: list[Floats] = []
            for layer, value_RI in zip(layers[::-1], values[::-1], strict=True):
                gradients[:0] = (value_RI.T @ errors_RO).ravel(), errors_RO.sum(axis=0)
                errors_RO = (errors_RO @ layer[:-1].T) * (value_RI > 0)
            return np.concatenate(gradients)

        return outputs_RO, backward

    def train(self, start: Model, examples: Integers, job: TrainingJob) -> Model:
        inputs_RI, targets_R = (part[examples] for part in self._rows[False])
        return self._task._train_on(start, job, [_encode(start, inputs_RI).astype(np.float32), targets_R]).model

    def score(self, model: Model, groups: Sequence[Integers], *, held_out: bool = False) -> Scores:
        inputs_RI, targets_R = self._rows[held_out]
        unpacked = TabularModel.from_model(model)
        target = unpacked.preprocessing.target
        collector = ScoreCollector(groups)
        for group, rows in enumerate(groups):
            outputs_RO = unpacked.compute_outputs(_encode(model, inputs_RI[rows]))
            collector.loss_G[group] = unpacked.score_rows(outputs_RO, targets_R[rows])["loss"].sum()
            if isinstance(target, Classes):
                collector.add(group, PooledMetrics("multiclass", len(target.labels)), outputs_RO, targets_R[rows])
        return collector.finish()


def _encode(model: Model, inputs_RI: Inputs) -> Floats:
    return np.clip(inputs_RI / _list_scales(model), -MAX_DEVIATIONS, MAX_DEVIATIONS)


def _list_scales(model: Model) -> Floats:
    """Return the scale of each input. That of a flag is 1."""
    features = TabularModel.from_model(model).preprocessing.features
    return np.array([1 if place else getattr(one, "scale", 1) for one in features for place in range(one.width)], float)


def _set_scales(model: Model, scales_I: Floats) -> Model:
    unpacked = TabularModel.from_model(model)
    features = unpacked.preprocessing.features
    scales = scales_I[np.cumsum([0, *(one.width for one in features[:-1])])].tolist()
    features = tuple(
        one.model_copy(update={"scale": scale}) if isinstance(one, Numeric) else one
        for one, scale in zip(features, scales, strict=True)
    )
    return replace(unpacked, preprocessing=unpacked.preprocessing.model_copy(update={"features": features})).to_model()
