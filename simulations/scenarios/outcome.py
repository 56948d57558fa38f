"""Running a scenario case and collecting its results."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Any, Literal

from ...errors import ConfigError
from ...plan import Evaluation
from ...server.storage.records import Notice
from ..history import History
from ..partitions import Holdings
from ..simulation import run
from .settings import UNTIL_TARGET, Case, Scenario
from .sites import CaseSites, build_sites

Engine = Literal["inproc", "vectorised", "flower", "ray"]


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class CaseResult:
    """Results of one case.

    Attributes:
        histories: One history per seed.
        holdings: The label counts per site in the first run, if available.
    """

    scenario: Scenario
    name: str
    histories: tuple[History, ...]
    holdings: Holdings | None

    @property
    def case(self) -> Case:
        """The settings of the case."""
        return self.scenario.cases[self.name]

    @property
    def figures(self) -> list[float | None]:
        """The case's measure for each run, or None if the target was not reached or the metric not reported."""
        return [compute_figure(history, self.case.measure, self.case.plan.evaluation) for history in self.histories]

    @property
    def notices(self) -> list[Notice]:
        """The distinct notices of all runs."""
        return list(dict.fromkeys(notice for history in self.histories for notice in history.notices))

    def as_json(self) -> dict[str, Any]:
        """Return the rounds of all runs for JSON output."""
        return {
            "scenario": self.scenario.name,
            "case": self.name,
            "notices": [asdict(notice) for notice in self.notices],
            "privacy": [history.privacy for history in self.histories],
            "rounds": [[r.to_row("number") for r in h.rounds] for h in self.histories],
        }


def run_case(scenario: Scenario, name: str, engine: Engine = "inproc") -> CaseResult:
    """Simulate the named case once per seed. Raises ``FoedusError`` if the engine cannot run it."""
    case, histories, holdings = scenario.cases[name], list[History](), None
    for number in range(case.repeats):
        seeded = case.model_copy(update={"plan": case.plan.model_copy(update={"seed": case.plan.seed + number})})
        sites = build_sites(seeded)
        holdings = holdings or sites.holdings
        histories.append(_run(seeded, sites, engine))
    return CaseResult(scenario=scenario, name=name, histories=tuple(histories), holdings=holdings)


def _run(case: Case, sites: CaseSites, engine: Engine) -> History:
    if engine in ("inproc", "vectorised"):
        # A scenario makes its sites differ on purpose.
        return run(case.plan, sites.tasks, case.fleet, vectorised=engine == "vectorised", accept_columns=True)
    try:
        from .flower_engine import run_in_flower
    except ModuleNotFoundError as error:
        raise ConfigError(
            f"engine {engine} needs the package {error.name}", hint="install foedus with its extra: foedus[simulation]"
        ) from None
    return run_in_flower(case, on_ray=engine == "ray")


def compute_figure(history: History, measure: str, evaluation: Evaluation) -> float | None:
    """Return the final value of a metric, its "forgetting", or the "rounds" or "seconds" needed to reach the target."""
    if measure == "forgetting":
        values = [value for _, value in history.curve(evaluation.metric)]
        better = [abs(value - values[-1]) for value in values if evaluation.improves(value, values[-1])]
        return max(better, default=0.0) if values else None
    if measure not in UNTIL_TARGET:
        curve = history.curve(measure)
        return curve[-1][1] if curve else None
    for round in history.rounds:
        value = round.metrics.get(evaluation.metric)
        if value is not None and evaluation.reached(value):
            return float(round.number) if measure == "rounds" else round.seconds
    return None
