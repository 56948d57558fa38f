"""The interface of a statistical method: what the server requests, and what a site adds to each sum.

A method does no I/O and is deterministic, so the server can replay ``fit`` from stored sums after a restart.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Generator, Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any

import numpy as np
import numpy.typing as npt
from pydantic import Field

from ....core.configuration import Settings
from ..answer import Integers
from ..dictionary import Variable
from ..shape import Shape
from .results import Result

Floats = npt.NDArray[np.float64]
Column = Annotated[str, Field(min_length=1, max_length=200)]
EVENT_CODES_HINT = (
    'if all sites use other codes, define them in the dictionary, such as type = "category" with categories = '
    '{ no = ["1"], yes = ["2"] }; otherwise type = "boolean" shows which sites must map theirs with --replace'
)


class Request(Settings):
    """The public inputs of one masked sum, such as the current coefficients. Sites must not trust them.

    Attributes:
        stage: Which of the method's sums is requested.
        inputs: Arrays of finite numbers, by name.
    """

    stage: str = Field(max_length=40)
    inputs: dict[str, tuple[float, ...]] = Field(default_factory=dict, max_length=16)


@dataclass(frozen=True, slots=True, kw_only=True)
class Context:
    """The settings of the query that contains an analysis.

    Attributes:
        variables: The definition of every column. One that the dictionary leaves out is a number.
        withhold_below: Results based on fewer records are suppressed.
        noise_multiplier: The noise's standard deviation over the L2 sensitivity, or 0 for exact sums.
    """

    variables: Mapping[str, Variable]
    withhold_below: int = 5
    noise_multiplier: float = 0.0


@dataclass(frozen=True, slots=True, eq=False)
class Records:
    """One site's records, with one per person, as the dictionary defines them.

    Attributes:
        columns: The values by column, with NaN where one is missing. A boolean is 0 or 1, and a category is its index
            in ``Variable.categories``.
        cache: Values that a method keeps between the sums of one analysis. It may be emptied at any time.
    """

    columns: Mapping[str, Floats] = field(repr=False)
    cache: dict[str, Any] = field(default_factory=dict, repr=False)

    @property
    def num_people(self) -> int:
        """Number of records, including those without any value."""
        return len(next(iter(self.columns.values())))


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class Sums:
    """The values of one masked sum, at one site or over all sites.

    Attributes:
        counts: Integers, of at most ``MAX_STEPS`` in magnitude at one site.
        reals: Real numbers; see ``encoding`` for their range. Sums with noise have none.
        deviation: The standard deviation of the noise in each count.
    """

    counts: Integers = field(default_factory=lambda: np.zeros(0, np.int64), repr=False)
    reals: Floats = field(default_factory=lambda: np.zeros(0), repr=False)
    deviation: float = 0.0


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class Exposure:
    """The sizes that a site's policy can limit. They never leave the site.

    Attributes:
        num_records: The number of records that the analysis uses.
        num_parameters: The number of parameters of its model, or 0 without a model.
        cells: The number of records in each group that the sum describes separately.
    """

    num_records: int
    num_parameters: int = 0
    cells: Integers = field(default_factory=lambda: np.zeros(0, np.int64), repr=False)


Fit = Generator[Request, Sums, Result]


class Method(Settings):
    """Base class of the methods. A subclass adds a ``method`` literal and its own settings.

    Attributes:
        title: The heading of the result. By default it names the method and its outcome.
    """

    title: str = Field(default="", max_length=200)

    @abstractmethod
    def list_columns(self) -> tuple[str, ...]:
        """Return the columns that the analysis reads."""

    @abstractmethod
    def check(self, context: Context) -> None:
        """Raise ``ValueError``, with the cause and the fix, if the settings do not suit the columns."""

    @abstractmethod
    def describe(self) -> str:
        """Return a short name for the analysis, such as "logistic regression of stroke on age, sex"."""

    @abstractmethod
    def describe_disclosure(self, context: Context) -> str:
        """Tell a site's administrator in one sentence which sums the server learns."""

    @abstractmethod
    def count_steps(self, context: Context) -> int:
        """Return the most sums that ``fit`` requests. Sites refuse further ones. With noise it must be 1."""

    @abstractmethod
    def count_values(self, request: Request, context: Context) -> tuple[int, int]:
        """Return the number of counts and of reals in a sum. Raise ``ValueError`` if the request is malformed."""

    def compute_sensitivity(self, context: Context) -> Shape | None:  # noqa: ARG002
        """Return the sensitivity of the counts to adding or removing a record, or None if noise is not supported."""
        return None

    @abstractmethod
    def compute_sums(self, request: Request, records: Records, context: Context) -> Sums:
        """Return a site's part of a sum, for a request that ``count_values`` accepts. It must accept any data."""

    @abstractmethod
    def measure_exposure(self, request: Request, records: Records, context: Context) -> Exposure:
        """Return the sizes that a site checks against its policy before it sends an exact sum."""

    @abstractmethod
    def fit(self, context: Context) -> Fit:
        """Yield requests, receive the sum over all sites for each, and return the result.

        Raises:
            AnalysisFailed: There is no valid result.
        """
