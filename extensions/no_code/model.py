"""Tabular models: a network and its preprocessing, stored together in one model file.

The layers are trainable tensors. The preprocessing is JSON in a frozen tensor, so the model's digest covers it.
Shape suffixes: R rows, O outputs, C classes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated, Any

import numpy as np
import numpy.typing as npt
from pydantic import ConfigDict, Field

from ...core.configuration import Settings, validate, validate_json
from ...errors import ConfigError
from ...models.kinds import PREPROCESSING
from ...models.layout import Layout, Role, TensorSpec
from ...models.modelfile import Model
from . import network
from .network import Floats, Inputs
from .preprocessing import Classes, Columns, Preprocessing

MAX_WIDTH = 4096
BLOCK_ROWS = 1 << 13  # rows per forward pass, which bounds the memory of hidden layers


class Dimensions(Settings):
    """The ``[training.parameters]`` that size a tabular run, so that a site knows them before it has the model.

    Attributes:
        widths: The numbers of inputs, hidden units and outputs.
        preprocessing_bytes: The size of the frozen tensor.
        rows_per_site: The noisy number of training rows of an average site. DP-SGD uses it in place of the true one.
    """

    model_config = ConfigDict(extra="ignore")

    widths: Annotated[tuple[Annotated[int, Field(ge=1, le=MAX_WIDTH)], ...], Field(min_length=2, max_length=10)]
    preprocessing_bytes: Annotated[int, Field(ge=1, le=1 << 20)]
    rows_per_site: Annotated[int, Field(ge=1, le=1 << 32)] = 1

    @staticmethod
    def from_parameters(parameters: Mapping[str, Any]) -> Dimensions:
        """Read a run's parameters; raise ConfigError if they do not come from a tabular plan."""
        if "widths" not in parameters:
            raise ConfigError(
                "the tabular task takes its model from a plan with a [tabular] table",
                hint="see docs/extensions/tabular.md; 'foedus new FOLDER --template tabular' writes such a plan",
            )
        return validate(Dimensions, parameters, "the parameters of the tabular task")

    @property
    def layout(self) -> Layout:
        """The model's tensors."""
        shapes = enumerate(network.list_shapes(self.widths))
        layers = (TensorSpec(f"layers.{index}", shape, "float32", Role.TRAINABLE) for index, shape in shapes)
        return Layout((*layers, TensorSpec(PREPROCESSING, (self.preprocessing_bytes,), "uint8", Role.FROZEN)))


@dataclass(frozen=True, slots=True, eq=False)
class TabularModel:
    """A linear model or MLP with its preprocessing."""

    preprocessing: Preprocessing
    layers: Sequence[Floats]

    @property
    def class_names(self) -> Sequence[str]:
        """The names of the target's classes, if it has any."""
        target = self.preprocessing.target
        return target.labels if isinstance(target, Classes) else ()

    @staticmethod
    def from_model(model: Model) -> TabularModel:
        """Unpack a model; raise ConfigError if it is not a tabular one."""
        if PREPROCESSING not in model.frozen:
            raise ConfigError(
                "this model is not from the tabular task, so foedus cannot apply it to a table",
                hint="convert it for its task's own code with 'foedus task export'",
            )
        raw = bytes(model.frozen[PREPROCESSING])
        preprocessing = validate_json(Preprocessing, raw.decode(errors="replace"), "the model's preprocessing")
        layers = [array.astype(np.float64) for array in model.arrays().values()]
        widths = (preprocessing.num_inputs, *(len(layer) - 1 for layer in layers[1:]), preprocessing.num_outputs)
        dimensions = validate(Dimensions, {"widths": widths, "preprocessing_bytes": len(raw)}, "the model")
        model.layout.require(dimensions.layout, "the model's preprocessing")
        return TabularModel(preprocessing, layers)

    def to_model(self) -> Model:
        """Pack the layers and the preprocessing."""
        raw = self.preprocessing.model_dump_json().encode()
        widths = (self.preprocessing.num_inputs, *(layer.shape[1] for layer in self.layers))
        arrays = {f"layers.{index}": layer for index, layer in enumerate(self.layers)}
        return Model.of(Dimensions(widths=widths, preprocessing_bytes=len(raw)).layout, arrays, {PREPROCESSING: raw})

    def predict(self, columns: Columns) -> dict[str, npt.NDArray[Any]]:
        """Return ``predicted_TARGET`` in the target's units or labels, and ``probability_LABEL`` for each class."""
        outputs_RO, target = (
            self.compute_outputs(self.preprocessing.encode_features(columns)),
            self.preprocessing.target,
        )
        name = f"predicted_{target.column}"
        if not isinstance(target, Classes):
            return {name: target.centre + target.scale * outputs_RO[:, 0]}
        probabilities_RC = np.exp(network.log_probabilities(outputs_RO))
        probabilities = {f"probability_{label}": probabilities_RC[:, i] for i, label in enumerate(target.labels)}
        return {name: np.array(target.labels, object)[probabilities_RC.argmax(axis=1)], **probabilities}

    def score_rows(self, outputs_RO: Floats, targets_R: Floats) -> dict[str, Floats]:
        """Return each row's "loss" and "accuracy", or its squared error "loss" and "mae" in original units."""
        target = self.preprocessing.target
        if not isinstance(target, Classes):
            errors_R = target.scale * np.abs(outputs_RO[:, 0] - targets_R)
            return {"loss": errors_R**2, "mae": errors_R}
        logs_RC, index_R = network.log_probabilities(outputs_RO), targets_R.astype(np.int64)
        hits_R = logs_RC.argmax(axis=1) == index_R
        return {"loss": -logs_RC[np.arange(len(index_R)), index_R], "accuracy": hits_R.astype(np.float64)}

    def compute_outputs(self, inputs_RI: Inputs, block_rows: int = BLOCK_ROWS) -> Floats:
        """Return the logits, or the scaled predictions of a numeric target, for encoded rows."""
        starts = range(0, max(1, len(inputs_RI)), block_rows)
        return np.vstack([network.forward(self.layers, inputs_RI[at : at + block_rows])[-1] for at in starts])
