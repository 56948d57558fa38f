"""The automatic settings' change to an initial model, for the jobs that ``AutoTune.start`` does not cover."""

from __future__ import annotations

from ....algorithms.interface import Tensors
from ....algorithms.registry import algorithm_for
from ....algorithms.tuning.algorithm import AutoTune
from ....models.modelfile import Model
from ....plan import AlgorithmPlan


def prepare_initial(model: Model, settings: AlgorithmPlan | None, broadcast: Tensors) -> Model:
    """Return ``AutoTune.prepare_head`` in a tuned run, and otherwise the model itself."""
    algorithm = algorithm_for(settings)
    if not isinstance(algorithm, AutoTune):
        return model
    return algorithm.prepare_head(model, broadcast)
