"""Build the ONNX graph of a tabular model, with its preprocessing. It has one input per column, and needs no PyTorch.

ONNX cannot compute the hash by which the model identifies categories, so the graph looks up a list of spellings.
Shape suffixes: R rows, I inputs, K spellings.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from ...client_sdk.tasks.interchange.onnx_export.verification import GRAPH, OPSET, Case, verify_graph
from ...columns.cells import to_code
from ...columns.dictionary import Variable
from ...core.booleans import BOOLEANS
from ...core.extras import explain_imports
from ...errors import ConfigError
from ...models.interchange.matching import format_names
from .model import TabularModel
from .preprocessing import MAX_DEVIATIONS, Categorical, Classes, Numeric

with explain_imports():
    import onnx
    from onnx import TensorProto, helper, numpy_helper

Spellings = Mapping[str, Any]  # the cell that the model sees, by the text that the graph accepts

_OPSETS = (("", OPSET), ("ai.onnx.ml", 2))
_IR_VERSION = 8  # the oldest that has these operators
_NOISE_SHARE = 0.01  # the noise in the statistics can invent categories that are rarer than this
_PREFIX = "foedus/"  # of inner values, which must differ from the columns' names


class _Graph:
    """A list of nodes and their constants."""

    def __init__(self) -> None:
        self.nodes: list[onnx.NodeProto] = []
        self.constants: list[TensorProto] = []

    def add(self, operator: str, *inputs: str | npt.NDArray[Any] | np.generic, **attributes: Any) -> str:
        """Add a node whose inputs are names or constants, and return the name of its output."""
        names = []
        for value in inputs:
            if not isinstance(value, str):
                self.constants.append(numpy_helper.from_array(np.asarray(value), f"{_PREFIX}c{len(self.constants)}"))
            names.append(value if isinstance(value, str) else self.constants[-1].name)
        output = f"{_PREFIX}{len(self.nodes)}"
        self.nodes.append(helper.make_node(operator, names, [output], **attributes))
        return output


def write_tabular_graph(
    model: TabularModel, folder: Path, categories: Mapping[str, Sequence[str]], warn: Callable[[str], None]
) -> None:
    """Write the graph to ``folder``, and verify it against the model's own predictions.

    Raises:
        ConfigError: Neither ``categories`` nor the model's dictionary names the categories of a column.
    """
    features, target = model.preprocessing.features, model.preprocessing.target
    spellings = _collect_spellings(model, categories, warn)
    graph, encoded, penalties = _Graph(), [], []
    for feature in features:
        if isinstance(feature, Numeric):
            encoded += _encode_number(graph, feature)
        else:
            inputs_RI, penalty_R1 = _encode_category(graph, feature, spellings[feature.column])
            encoded.append(inputs_RI)
            penalties.append(penalty_R1)
    values = graph.add("Concat", *encoded, axis=1)
    for index, layer in enumerate(model.layers):
        values = graph.add("Relu", values) if index else values
        values = graph.add("Gemm", values, layer[:-1].astype(np.float32), layer[-1].astype(np.float32))
    if isinstance(target, Classes):
        if model.preprocessing.num_outputs == 1:  # the logit of the second class
            values = graph.add("Pad", values, np.array([0, 1, 0, 0], np.int64))
        values = graph.add("Softmax", values, axis=1)
    for penalty_R1 in penalties:
        values = graph.add("Add", values, penalty_R1)
    name = _name_output(model)
    if isinstance(target, Classes):
        output = helper.make_tensor_value_info(name, TensorProto.FLOAT, ["batch", len(target.labels)])
    else:
        values = graph.add("Cast", graph.add("Squeeze", values, np.array([1], np.int64)), to=TensorProto.DOUBLE)
        graph.add("Add", graph.add("Mul", values, np.float64(target.scale)), np.float64(target.centre))
        output = helper.make_tensor_value_info(name, TensorProto.DOUBLE, ["batch"])
    graph.nodes[-1].output[0] = name
    types = {one.column: TensorProto.DOUBLE if isinstance(one, Numeric) else TensorProto.STRING for one in features}
    inputs = [helper.make_tensor_value_info(column, kind, ["batch"]) for column, kind in types.items()]
    proto = helper.make_model(
        helper.make_graph(graph.nodes, "tabular", inputs, [output], graph.constants),
        opset_imports=[helper.make_opsetid(*opset) for opset in _OPSETS],
        ir_version=_IR_VERSION,
        producer_name="foedus",
    )
    onnx.save(proto, folder / GRAPH)
    details: dict[str, Any] = {"categories": {column: list(known) for column, known in spellings.items()}}
    details["units"] = {name: one.unit for name, one in (model.preprocessing.dictionary or {}).items() if one.unit}
    if isinstance(target, Classes):
        details["labels"] = list(target.labels)
    num_rows = max([500, *map(len, spellings.values())])
    verify_graph(folder, [_make_case(model, spellings, size) for size in (num_rows, 7, 1)], **details)


def _name_output(model: TabularModel) -> str:
    target = model.preprocessing.target
    return "probabilities" if isinstance(target, Classes) else f"predicted_{target.column}"


def _encode_number(graph: _Graph, feature: Numeric) -> list[str]:
    column_R1 = graph.add("Unsqueeze", feature.column, np.array([1], np.int64))
    # In float32, a large centre would absorb small differences.
    scaled_R1 = graph.add("Div", graph.add("Sub", column_R1, np.float64(feature.centre)), np.float64(feature.scale))
    scaled_R1 = graph.add("Cast", scaled_R1, to=TensorProto.FLOAT)
    missing_R1 = graph.add("IsNaN", scaled_R1)
    filled_R1 = graph.add("Where", missing_R1, np.float32(0), scaled_R1)
    inputs = [graph.add("Clip", filled_R1, np.float32(-MAX_DEVIATIONS), np.float32(MAX_DEVIATIONS))]
    if feature.missing is not None:
        inputs.append(
            graph.add("Sub", graph.add("Cast", missing_R1, to=TensorProto.FLOAT), np.float32(feature.missing))
        )
    return inputs


def _encode_category(graph: _Graph, feature: Categorical, spellings: Spellings) -> tuple[str, str]:
    """Return the column's inputs, and a term for the output that is NaN for an unlisted spelling and otherwise 0."""
    index_R = graph.add(
        "LabelEncoder",
        feature.column,
        domain="ai.onnx.ml",
        keys_strings=list(spellings),
        values_int64s=list(range(len(spellings))),
        default_int64=len(spellings),
    )
    table_KI = feature.encode(np.array([*spellings.values(), None], object)).astype(np.float32)
    penalties_K1 = np.array([[0.0]] * len(spellings) + [[np.nan]], np.float32)
    return graph.add("Gather", table_KI, index_R), graph.add("Gather", penalties_K1, index_R)


def _collect_spellings(
    model: TabularModel, categories: Mapping[str, Sequence[str]], warn: Callable[[str], None]
) -> dict[str, Spellings]:
    features = {one.column: one for one in model.preprocessing.features if isinstance(one, Categorical)}
    if unknown := sorted(categories.keys() - features.keys()):
        raise ConfigError(
            f"the model has no categorical column {unknown[0]!r}", hint=f"it has {', '.join(features) or 'none'}"
        )
    dictionary = model.preprocessing.dictionary or {}
    found = {name: _spell(one, dictionary.get(name), categories.get(name, ())) for name, one in features.items()}
    if unnamed := [name for name, spellings in found.items() if not spellings]:
        raise ConfigError(
            f"the model knows the categories of {format_names(unnamed)} only by hashes, which ONNX cannot compute",
            hint=f"list each column's values, as in --categories '{unnamed[0]}=a,b,c' (categories= in Python)",
        )
    for name, spellings in found.items():
        buckets = features[name].find_buckets(np.array(list(spellings.values()), object))
        unlisted = features[name].shares.keys() - {-1, *buckets.tolist()}
        share = sum(features[name].shares[bucket] for bucket in unlisted)
        if share >= _NOISE_SHARE:
            warn(f"about {share:.0%} of the training rows have a category of {name!r} that is not listed")
    return {name: {**spellings, "": None} for name, spellings in found.items()}


def _spell(feature: Categorical, variable: Variable | None, listed: Sequence[str]) -> Spellings:
    """Return the spellings of a column's categories: the dictionary's, and those that the caller lists."""
    spellings: dict[str, Any] = {}
    if variable is not None and variable.type == "boolean":
        spellings = {"true": 1, "false": 0, "1": 1, "0": 0}
    for name, others in variable.categories.items() if variable else ():
        spellings |= dict.fromkeys((name, *others), name)
    agreed = variable.index_spellings() if variable else {}
    for text in map(str, listed):
        key = to_code(text)
        cell: Any = agreed.get(key, text)
        if key in BOOLEANS and feature.find_unusual(np.array([cell], object))[0]:
            cell = BOOLEANS[key]  # a table with only "yes" and "no" is read as booleans
        spellings[text] = cell
    return spellings


def _make_case(model: TabularModel, spellings: Mapping[str, Spellings], num_rows: int) -> Case:
    """Draw rows that include missing values, outliers and, if there are enough rows, every spelling."""
    rng = np.random.default_rng(num_rows)
    inputs: dict[str, npt.NDArray[Any]] = {}
    cells: dict[str, npt.NDArray[Any]] = {}
    for feature in model.preprocessing.features:
        name = feature.column
        if isinstance(feature, Numeric):
            spreads_R = rng.choice([1, 2 * MAX_DEVIATIONS, np.nan], num_rows, p=[0.89, 0.01, 0.1])
            inputs[name] = cells[name] = feature.centre + feature.scale * spreads_R * rng.standard_normal(num_rows)
        else:
            inputs[name] = rng.permutation(np.resize(np.array(list(spellings[name]), object), num_rows))
            cells[name] = np.array([spellings[name][text] for text in inputs[name]], object)
    predicted, *probabilities = model.predict(cells).values()
    expected = np.stack(probabilities, axis=1) if probabilities else predicted
    return Case({"batch": num_rows}, inputs, {_name_output(model): expected})
