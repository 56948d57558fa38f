"""The sections of a model card that describe a tabular model. They follow from the model file alone.

Shape suffixes: I inputs, O outputs.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from ...columns.dictionary import Variable
from ...models.card import Table
from .model import TabularModel
from .preprocessing import MAX_DEVIATIONS, Categorical, Classes, Numeric


def describe_model(model: TabularModel) -> dict[str, list[str | Table]]:
    """Return a tabular model's type, its predictors and, if it is linear, its coefficients."""
    target = model.preprocessing.target
    kind = "logistic regression" if isinstance(target, Classes) else "linear regression"
    if hidden := [str(layer.shape[1]) for layer in model.layers[:-1]]:
        kind = f"neural network with {' and '.join(hidden)} hidden units"
    predictors = Table(
        ("Predictor", "Type", "A missing value is"), list(map(_describe_feature, model.preprocessing.features))
    )
    sections: dict[str, list[str | Table]] = {"Predictors": [f"The model is a {kind} for {target.column}.", predictors]}
    if not hidden:
        sections["Coefficients"] = _describe_coefficients(model)
    return sections


def _describe_feature(feature: Numeric | Categorical) -> tuple[str, str, str]:
    if isinstance(feature, Categorical):
        missing = "a category of its own" if -1 in feature.shares else "treated like a rare category"
        return feature.column, f"{len(feature.shares.keys() - {-1})} categories", missing
    kind = f"number, clipped to {feature.centre:.4g} ± {MAX_DEVIATIONS * feature.scale:.4g}"
    return feature.column, kind, f"replaced by {feature.centre:.6g}"


def _describe_coefficients(model: TabularModel) -> list[str | Table]:
    target = model.preprocessing.target
    dictionary = model.preprocessing.dictionary or {}
    terms = [term for one in model.preprocessing.features for term in _list_terms(one, dictionary.get(one.column))]
    names, centres_I, scales_I = zip(*terms, strict=True)
    weights_IO = model.layers[0][:-1] / np.array(scales_I)[:, None]
    values = np.vstack([model.layers[0][-1] - np.array(centres_I) @ weights_IO, weights_IO])
    if isinstance(target, Numeric):
        values *= target.scale
        values[0] += target.centre
        headings = [target.column]
    else:
        headings = [f"Logit of {label}" for label in target.labels[-values.shape[1] :]]
    rows = [(name, *(f"{one:.6g}" for one in row)) for name, row in zip(("Intercept", *names), values, strict=True)]
    note = "The coefficients reproduce the predictions. They are penalised, may be noisy, and are not effect estimates."
    if any(isinstance(one, Categorical) for one in model.preprocessing.features):
        note += " A category that is not listed adds 0. Without a data dictionary, only a category's hash is known."
    return [note, Table(("Term", *headings), rows)]


def _list_terms(feature: Numeric | Categorical, variable: Variable | None) -> Iterator[tuple[str, float, float]]:
    """Yield the name, the centre and the scale of each of a feature's inputs."""
    if isinstance(feature, Numeric):
        unit = f" ({variable.unit})" if variable and variable.unit else ""
        yield feature.column + unit, feature.centre, feature.scale
        if feature.missing is not None:
            yield f"{feature.column} is missing", feature.missing, 1.0
        return
    known = list(variable.categories) if variable else []
    names = {-1: "missing"} | dict(zip(feature.find_buckets(np.array(known, object)).tolist(), known, strict=True))
    for bucket, share in feature.shares.items():
        yield f"{feature.column} is {names.get(bucket, f'hash {bucket}')}", share, 1.0
