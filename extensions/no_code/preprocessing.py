"""Encoding of a table's columns as model inputs. Each row is encoded alone, with constants that the model carries.

Shape suffixes: R rows, I inputs.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Literal

import numpy as np
import numpy.typing as npt
from pydantic import Field, SerializerFunctionWrapHandler, model_serializer

from ...columns.cells import find_categories, find_present, read_numbers, to_code, to_key
from ...columns.dictionary import Column, Dictionary
from ...core.configuration import Settings
from ..analytics.profile import find_buckets

Columns = Mapping[str, npt.NDArray[Any]]
Floats = npt.NDArray[np.float64]
Share = Annotated[float, Field(ge=0, le=1)]

NUM_BUCKETS = 8192  # two given categories share a bucket with probability 1 / NUM_BUCKETS
MAX_DEVIATIONS = 20.0  # a feature is clipped at this many scales from its centre
MAX_TARGET = 1e6  # the same for a numeric target, so that every loss is finite


class Numeric(Settings):
    """A numeric column, encoded as (value - centre) / scale. A missing value counts as the centre.

    Attributes:
        missing: The share of missing values, if they are frequent enough to get an indicator input.
    """

    kind: Literal["numeric"] = "numeric"
    column: Column
    centre: float
    scale: Annotated[float, Field(gt=0)]
    missing: Share | None = None

    @property
    def width(self) -> int:
        """Number of inputs."""
        return 1 + (self.missing is not None)

    def standardise(self, column_R: npt.NDArray[Any], limit: float) -> Floats:
        """Return the scaled and clipped values, with NaN for cells that are not numbers."""
        with np.errstate(over="ignore"):
            return np.clip((read_numbers(column_R) - self.centre) / self.scale, -limit, limit)

    def encode(self, column_R: npt.NDArray[Any]) -> Floats:
        """Return the column's inputs."""
        values_R = self.standardise(column_R, MAX_DEVIATIONS)
        indicator = [] if self.missing is None else [np.isnan(values_R) - self.missing]
        return np.stack([np.nan_to_num(values_R), *indicator], axis=1)

    def find_unusual(self, column_R: npt.NDArray[Any]) -> npt.NDArray[np.bool_]:
        """Mark the values that are clipped or are not numbers."""
        return find_present(column_R) & ~(np.abs(self.standardise(column_R, MAX_DEVIATIONS)) < MAX_DEVIATIONS)


class Categorical(Settings):
    """A categorical column, encoded one-hot and centred. Rare and unseen categories activate no input.

    Attributes:
        kind: "codes", or "categorical" in a stored model to which the texts "250.1" and "250.10" are one category.
        shares: The share of each frequent category, by its hash bucket. Bucket -1 stands for missing values.
    """

    kind: Literal["codes", "categorical"] = "codes"
    column: Column
    shares: dict[Annotated[int, Field(ge=-1, lt=NUM_BUCKETS)], Share] = Field(min_length=1)

    @property
    def width(self) -> int:
        """Number of inputs."""
        return len(self.shares)

    def find_buckets(self, column_R: npt.NDArray[Any]) -> npt.NDArray[np.int64]:
        """Return each cell's hash bucket."""
        return find_buckets(column_R, NUM_BUCKETS, to_code if self.kind == "codes" else to_key)

    def encode(self, column_R: npt.NDArray[Any]) -> Floats:
        """Return the column's inputs."""
        active_RI = self.find_buckets(column_R)[:, None] == np.array(list(self.shares))
        return np.asarray(active_RI - np.array(list(self.shares.values())))

    def find_unusual(self, column_R: npt.NDArray[Any]) -> npt.NDArray[np.bool_]:
        """Mark the rare and unseen categories."""
        return ~np.isin(self.find_buckets(column_R), [-1, *self.shares])


class Classes(Settings):
    """A target with class labels."""

    kind: Literal["classes"] = "classes"
    column: Column
    labels: tuple[str, ...] = Field(min_length=2)


Feature = Annotated[Numeric | Categorical, Field(discriminator="kind")]


class Preprocessing(Settings):
    """The encoding of a model's features and target, and the data dictionary that its tables must fit."""

    version: Literal[1] = 1
    features: tuple[Feature, ...] = Field(min_length=1)
    target: Annotated[Numeric | Classes, Field(discriminator="kind")]
    dictionary: Dictionary | None = None

    @model_serializer(mode="wrap")
    def _omit_absent_dictionary(self, handler: SerializerFunctionWrapHandler) -> dict[str, Any]:
        """Leave out the key unless it is set, which fixes the bytes and digests of stored models."""
        return {key: value for key, value in handler(self).items() if key != "dictionary" or value}

    @property
    def feature_names(self) -> tuple[str, ...]:
        """The columns from which the model predicts."""
        return tuple(feature.column for feature in self.features)

    @property
    def num_inputs(self) -> int:
        """Width of the encoded rows."""
        return sum(feature.width for feature in self.features)

    @property
    def num_outputs(self) -> int:
        """One per class, but a single one for two classes or a numeric target."""
        return len(self.target.labels) if isinstance(self.target, Classes) and len(self.target.labels) > 2 else 1

    def encode_features(self, columns: Columns) -> npt.NDArray[np.float32]:
        """Return the inputs [R, I], which are finite whatever the cells hold."""
        return np.hstack([feature.encode(columns[feature.column]).astype(np.float32) for feature in self.features])

    def encode_target(self, columns: Columns) -> Floats:
        """Return each row's class index or scaled value, or NaN if it has none."""
        if isinstance(self.target, Numeric):
            return self.target.standardise(columns[self.target.column], MAX_TARGET)
        index_R = find_categories(columns[self.target.column], self.target.labels)
        return np.where(index_R < 0, np.nan, index_R)
