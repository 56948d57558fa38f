"""The interface of a statistical method: what the server requests, and what a site adds to each sum.

A method does no I/O and is deterministic, so the server can replay ``fit`` from stored sums after a restart.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Generator, Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any, ClassVar

import numpy as np
import numpy.typing as npt
from pydantic import BeforeValidator, Field, SerializerFunctionWrapHandler, model_serializer

from ....columns.cells import to_code
from ....columns.dictionary import Variable
from ....core.configuration import Settings
from ..answer import Integers
from ..flow_counters import Key
from ..shape import Shape
from .results import Result

Floats = npt.NDArray[np.float64]
Mask = npt.NDArray[np.bool_]
EVENT_CODES_HINT = (
    'if all sites use other codes, define them in the dictionary, such as type = "category" with categories = '
    '{ no = ["1"], yes = ["2"] }; otherwise type = "boolean" shows which sites must map theirs with --replace'
)
_OMITTED_DEFAULTS = {"where": None, "event_value": None, "adjust_for_site": False}


def _spell_category(value: object) -> object:
    """Accept numbers and booleans as categories. Queries are stored and sent with text categories only."""
    if isinstance(value, int | float):
        return str(value)
    return value


Category = Annotated[str, BeforeValidator(_spell_category)]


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


@dataclass(frozen=True, slots=True)
class SourceCounts:
    """How a site's file became its records. No record may affect the last four, which no noise protects.

    Attributes:
        num_rows: The rows in the file, or 0 without a file.
        num_filtered_rows: The rows that the site's filter removes.
        num_filtered_people: The people who lose all their rows to it.
        has_filter: Whether the site has a filter.
        assumed_units: The columns that are taken to be in the dictionary's unit.
        units: The site's unit of each column that has none in the dictionary.
        has_layout: Whether registration has recorded the layout, against which a noisy study is checked.
    """

    num_rows: int = 0
    num_filtered_rows: int = 0
    num_filtered_people: int = 0
    has_filter: bool = False
    assumed_units: frozenset[str] = frozenset()
    units: Mapping[str, str] = field(default_factory=dict)
    has_layout: bool = True


@dataclass(frozen=True, slots=True, eq=False)
class Records:
    """One site's records, with one per person, as the dictionary defines them.

    Attributes:
        columns: The values by column, with NaN where one is missing. A boolean is 0 or 1, and a category is its index
            in ``Variable.categories``.
        cache: Values that a method keeps between the sums of one analysis. It may be emptied at any time.
        source: The counts for the record flow.
        overrides: By the index of an analysis, its own time and event, if another analysis combines them differently.
    """

    columns: Mapping[str, Floats] = field(repr=False)
    cache: dict[str, Any] = field(default_factory=dict, repr=False)
    source: SourceCounts = field(default_factory=SourceCounts, repr=False)
    overrides: Mapping[int, Mapping[str, Floats]] = field(default_factory=dict, repr=False)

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
        flow: The counts of the record flow, if the sum has them.
        flow_deviation: The standard deviation of the noise in its counts of people.
    """

    counts: Integers = field(default_factory=lambda: np.zeros(0, np.int64), repr=False)
    reals: Floats = field(default_factory=lambda: np.zeros(0), repr=False)
    deviation: float = 0.0
    flow: Mapping[Key, int] = field(default_factory=dict, repr=False)
    flow_deviation: float = 0.0


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class Exposure:
    """The sizes that a site's policy can limit. They never leave the site.

    Attributes:
        num_records: The number of records that the analysis uses.
        num_parameters: The number of parameters of its model, or 0 without a model.
        cells: The number of records in each group that the sum describes separately.
        has_members: Whether the site has anybody in the analysis's subgroup.
    """

    num_records: int
    num_parameters: int = 0
    cells: Integers = field(default_factory=lambda: np.zeros(0, np.int64), repr=False)
    has_members: bool = True


Fit = Generator[Request, Sums, Result]


class Method(Settings):
    """Base class of the methods. A subclass adds a ``method`` literal and its own settings.

    Attributes:
        title: The heading of the result. By default it names the method and its outcome.
        where: The condition of a subgroup, such as "age >= 65", on columns of the dictionary or of ``derive``.
    """

    title: str = Field(default="", max_length=200)
    where: str | None = None

    omits_small_groups: ClassVar[bool] = False  # whether they are missing even from the result's number of records

    @model_serializer(mode="wrap")
    def _omit_new_defaults(self, handler: SerializerFunctionWrapHandler) -> dict[str, Any]:
        """Leave out these keys at their defaults, which fixes the digests of stored queries."""
        return {key: value for key, value in handler(self).items() if (key, value) not in _OMITTED_DEFAULTS.items()}

    def find_used(self, records: Records, context: Context) -> Mask:  # noqa: ARG002
        """Mark the records that the analysis uses, each by its own values alone."""
        return np.asarray(np.all([np.isfinite(records.columns[name]) for name in self.list_columns()], axis=0))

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
        """Return the sensitivity of the counts to blanking a record, or None if noise is not supported."""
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


class OutcomeMethod(Method):
    """Base class of the methods that have an outcome or an event.

    Attributes:
        event_value: The category that is the event, if the column has categories. It may be omitted if they are a
            pair such as no and yes, or alive and dead, in this order.
    """

    event_value: Category | None = None

    @property
    def outcome_column(self) -> str:
        """The column with the outcome or the event."""
        return self.list_columns()[0]

    def find_time_column(self, context: Context) -> str | None:  # noqa: ARG002
        """Return the column with the time to the event, if there is one."""
        return None

    def find_event_value(self, context: Context) -> str | None:
        """Return the category that is named as the event, or raise ``ValueError`` if the column lacks it."""
        if self.event_value is None:
            return None
        variable, key = context.variables[self.outcome_column], to_code(self.event_value)
        if not variable.categories:
            if key in (to_code(1), "yes"):
                return None
            raise ValueError(
                f"event_value = {self.event_value!r} needs categories: define {self.outcome_column!r} in [dictionary] "
                'with type = "category" and its two values'
            )
        spellings = variable.index_spellings()
        if key not in spellings:
            raise ValueError(f"event_value is {self.event_value!r}, expected one of {', '.join(variable.categories)}")
        return spellings[key]

    def is_reversed(self, context: Context) -> bool:
        """Return whether the event is the first of the outcome's two categories."""
        return self.find_event_value(context) in list(context.variables[self.outcome_column].categories)[:1]

    def _read_outcome(self, records: Records, context: Context) -> Floats:
        """Return the outcome's column, with 1 for the category that is the event."""
        if self.is_reversed(context):
            return 1 - records.columns[self.outcome_column]
        return records.columns[self.outcome_column]

    def _name_outcome(self, context: Context) -> str:
        """Return the outcome's name, with the category that is the event if it has categories."""
        categories = list(context.variables[self.outcome_column].categories)
        if not categories:
            return self.outcome_column
        return f"{self.outcome_column} = {self.find_event_value(context) or categories[1]}"
