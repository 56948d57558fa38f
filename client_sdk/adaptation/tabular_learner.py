"""The ``Learner`` of the tabular task. Shape suffixes: R rows, I inputs, O outputs."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from ...core.counts.ranks import Integers
from ...models.modelfile import Model
from ...planning.tabular.model import TabularModel
from ...planning.tabular.network import initialise
from ...planning.tabular.preprocessing import Classes
from ..tabular.task import TabularTask
from ..task import TrainingJob
from ..tasks.pooled_metrics import PooledMetrics
from .scores import Optimizer, ScoreCollector, Scores


class TabularLearner:
    """The rows that have a target, encoded for ``model``. The task has already made one row of each person's."""

    optimizer: Optimizer = "sgd"

    def __init__(self, task: TabularTask, model: Model) -> None:
        self._task = task
        self._rows = {}
        for held_out in (False, True):
            self._model, inputs_RI, targets_R = task._prepare(model, held_out=held_out)
            known_R = ~np.isnan(targets_R)
            self._rows[held_out] = inputs_RI[known_R], targets_R[known_R]

    def list_people(self, *, held_out: bool) -> Integers:
        return np.arange(len(self._rows[held_out][1]))

    def build_initial(self, seed: int) -> Model:
        widths = [self._model.preprocessing.num_inputs, *(layer.shape[1] for layer in self._model.layers)]
        return replace(self._model, layers=initialise(widths, seed)).to_model()

    def train(self, start: Model, examples: Integers, job: TrainingJob) -> Model:
        return self._task._train_on(start, job, [part[examples] for part in self._rows[False]]).model

    def score(self, model: Model, groups: Sequence[Integers], *, held_out: bool = False) -> Scores:
        inputs_RI, targets_R = self._rows[held_out]
        unpacked = TabularModel.from_model(model)
        target = unpacked.preprocessing.target
        collector = ScoreCollector(groups)
        for group, rows in enumerate(groups):
            outputs_RO = unpacked.compute_outputs(inputs_RI[rows])
            collector.loss_G[group] = unpacked.score_rows(outputs_RO, targets_R[rows])["loss"].sum()
            if isinstance(target, Classes):
                collector.add(group, PooledMetrics("multiclass", len(target.labels)), outputs_RO, targets_R[rows])
        return collector.finish()
