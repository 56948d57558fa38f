"""A scenario: what is simulated, in one file, and what was published about it.

``[cases.NAME]`` tables say what one case has otherwise than the file's other tables.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import Field, PositiveInt, model_validator

from ...core import configuration
from ...core.configuration import Settings
from ...core.name_lookup import nearest
from ...core.toml_parser import parse_toml
from ...errors import ConfigError
from ...plan import NonNegative, Plan, Positive
from ..virtual.fleet import Fleet

BUNDLED_FOLDER = Path(__file__).parent
SCENARIO_KEYS = ("title", "source", "note", "comparisons")
UNTIL_TARGET = ("rounds", "seconds")  # what a case may measure beside metrics


class Partition(Settings):
    """How the examples of the task are shared among the sites, as in ``foedus.simulations.partitions``.

    "noise" is "iid" with a feature shift of ``sigma``.
    """

    kind: Literal["iid", "shards", "dirichlet", "quantity", "noise"] = "iid"
    sites: PositiveInt
    per_site: PositiveInt | None = None
    alpha: Positive | None = None
    minimum: PositiveInt = 10
    sigma: NonNegative | None = None

    @model_validator(mode="after")
    def _each_its_own(self) -> Partition:
        needs = {"dirichlet": "alpha", "quantity": "alpha", "noise": "sigma"}.get(self.kind)
        if needs and getattr(self, needs) is None:
            raise ValueError(f"a partition of kind {self.kind} needs {needs}")
        return self


class Attack(Settings):
    """The last ``sites`` of all send what an attack of ``foedus.simulations.attacks`` makes of their updates.

    They know every honest update. Under "label-flip" they are honest but for their labels.
    """

    name: str
    sites: PositiveInt
    parameters: dict[str, int | float | str] = Field(default_factory=dict)


class Stragglers(Settings):
    """In each round this share of its cohort is slow, drawn anew.

    Slow sites train some of the planned epochs and send what they have; or nothing that counts, if ``dropped``.
    """

    share: Annotated[float, Field(ge=0, le=1)]
    dropped: bool = False


class Case(Settings):
    """One run, or several with other seeds, and what was published about it.

    Attributes:
        task: ``module:function`` or ``file.py:function``, a path being relative to the scenario; called with
            ``parameters``, and with the run's ``seed`` if it takes one, it gives a ``TorchTask`` whose examples
            ``partition`` shares, or the task of every site by its name.
        fleet: what machines and lines the sites have, under a virtual clock.
        measure: what is compared: a metric of the last model; "rounds" or "seconds" until ``plan.evaluation.target``.
        published: the figure in the source.
        repeats: runs with the seeds ``plan.seed``, ``plan.seed`` + 1, …
    """

    task: str
    parameters: dict[str, Any] = Field(default_factory=dict)
    partition: Partition | None = None
    plan: Plan
    attack: Attack | None = None
    stragglers: Stragglers | None = None
    fleet: Fleet | None = None
    measure: str = "accuracy"
    published: float | None = None
    repeats: PositiveInt = 1

    @model_validator(mode="after")
    def _measurable(self) -> Case:
        if self.measure in UNTIL_TARGET and self.plan.evaluation.target is None:
            raise ValueError(f"to measure {self.measure} needs plan.evaluation.target")
        if self.measure == "seconds" and self.fleet is None:
            raise ValueError("to measure seconds needs a fleet, without which nothing takes time")
        return self


class Comparison(Settings):
    """What was published about two cases together: the figure of ``case`` less, or over, that of ``to``."""

    case: str
    to: str
    by: Literal["difference", "ratio"]
    published: float

    def of(self, one: float | None, other: float | None) -> float | None:
        """Compare two figures, if there are both."""
        if one is None or other is None or (self.by == "ratio" and not other):
            return None
        return one - other if self.by == "difference" else one / other


class Scenario(Settings):
    """The cases of one file, by name; ``command`` simulates them again."""

    name: str
    command: str
    title: str
    source: str = ""
    note: str = ""
    cases: Annotated[dict[str, Case], Field(min_length=1)]
    comparisons: tuple[Comparison, ...] = ()


def list_bundled() -> list[str]:
    """The scenarios that come with foedus."""
    return sorted(path.stem for path in BUNDLED_FOLDER.glob("*.toml"))


def read_scenario(source: str, changes: Collection[str] = (), only: Collection[str] = ()) -> Scenario:
    """Read a scenario from a file, or one that comes with foedus by its name.

    Args:
        source: the name of a scenario that comes with foedus, or else a path.
        changes: such as "plan.rounds = 3"; they hold for every case.
        only: the names of the cases that are wanted; by default all.

    Raises:
        ConfigError: there is none, or it is not valid.
    """
    path = BUNDLED_FOLDER / f"{source}.toml" if source in list_bundled() else Path(source)
    if path.stem == source and not path.exists():
        raise ConfigError(f"there is no scenario {source!r}", hint=nearest(source, list_bundled()))
    tables = configuration.read_toml(path)
    changed = [parse_toml(change, repr(change[:80]), hint="such as 'plan.rounds = 3'") for change in changes]
    cases = tables.pop("cases", {"": {}})
    if not isinstance(cases, dict) or not all(isinstance(case, dict) for case in cases.values()):
        raise ConfigError(f"{path}: cases: expected one table for each case", hint="start each with [cases.NAME]")
    _require_cases(only, cases, path.stem)
    wanted = {name: case for name, case in cases.items() if not only or name in only}
    whole = {key: tables.pop(key) for key in SCENARIO_KEYS if key in tables}
    base = {"plan": dict.fromkeys(("name", "task"), configuration.make_name(path.stem))}
    merged = {name: _merged(base, tables, case, *changed) for name, case in wanted.items()}
    for case in merged.values():
        if isinstance(case.get("task"), str) and case["task"].partition(":")[0].endswith(".py"):
            case["task"] = str(path.parent.resolve() / case["task"])
    options = [*(f"--set={change}" for change in changes), *(f"--case={name}" for name in only)]
    whole |= {"name": path.stem, "command": shlex.join(["foedus", "simulate", source, *options]), "cases": merged}
    scenario = configuration.validate(Scenario, whole, str(path))
    _require_cases(
        [name for compared in scenario.comparisons for name in (compared.case, compared.to)], cases, path.stem
    )
    return scenario


def _require_cases(names: Iterable[str], cases: Collection[str], scenario: str) -> None:
    for name in names:
        if name not in cases:
            raise ConfigError(f"scenario {scenario!r} has no case {name!r}", hint=nearest(name, cases))


def _merged(*tables: Mapping[str, Any]) -> dict[str, Any]:
    """Tables on top of each other; a value replaces a value, a table is merged into a table."""
    merged: dict[str, Any] = {}
    for table in tables:
        for key, value in table.items():
            both = isinstance(value, Mapping) and isinstance(merged.get(key), Mapping)
            merged[key] = _merged(merged[key], value) if both else value
    return merged
