"""``foedus simulate``: scenarios in this process, beside what was published about them."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict
from itertools import groupby
from pathlib import Path
from typing import TypeVar, get_args

import click

from ...core.files import write
from ...core.output import echo, emit, escape, json_option, table
from ...errors import EXIT_FAILED, ConfigError, FoedusError
from .figures import compute_figures
from .outcome import CaseResult, Engine, run_case
from .settings import Scenario, list_bundled, read_scenario
from .sites import build_sites

T = TypeVar("T")


@click.command()
@click.argument("scenarios", nargs=-1, metavar="[SCENARIO]...")
@click.option("--all", "all_of_them", is_flag=True, help="Simulate every scenario that comes with foedus.")
@click.option(
    "--engine",
    type=click.Choice(get_args(Engine)),
    default="inproc",
    show_default=True,
    help="foedus' own; the same, small torch models trained together; Flower's loop: in this process, or on Ray.",
)
@click.option("--case", "cases", multiple=True, metavar="NAME", help="These cases alone.")
@click.option("--set", "changes", multiple=True, metavar="KEY=VALUE", help="Such as plan.rounds=3; for every case.")
@click.option("--partition", is_flag=True, help="Show who holds which labels, and train nothing.")
@click.option("--report", type=click.Path(path_type=Path, dir_okay=False), help="Write an HTML page with curves.")
@json_option
def simulate(
    scenarios: Sequence[str],
    all_of_them: bool,
    engine: Engine,
    cases: Sequence[str],
    changes: Sequence[str],
    partition: bool,
    report: Path | None,
    as_json: bool,
) -> None:
    """Simulate federations, and compare them with published figures.

    SCENARIO is a TOML file, or the name of one that comes with foedus; without any, their names are listed.
    Exits with 1 if a case could not be simulated.

    \b
    foedus simulate fed-heart
    foedus simulate mine.toml --set plan.rounds=3 --report mine.html
    """
    if not scenarios and not all_of_them:
        known = {name: read_scenario(name).title for name in list_bundled()}
        emit(known, table(("SCENARIO", "WHAT IT SHOWS"), known.items()), as_json=as_json)
        return
    if report and not report.absolute().parent.is_dir():
        raise ConfigError(f"there is no folder {report.parent} for the report")
    os.environ.setdefault("OMP_NUM_THREADS", "1")  # torch, not imported yet, is faster so with models this small
    chosen = [read_scenario(name, changes, cases) for name in (list_bundled() if all_of_them else scenarios)]
    if partition:
        tables, missing = _of_cases(chosen, _held)
        held = dict(tables) | missing
        emit(held, "\n\n".join(f"{escape(name)}\n{text}" for name, text in held.items()), as_json=as_json)
        return

    def simulated(scenario: Scenario, name: str) -> CaseResult:
        outcome = run_case(scenario, name, engine)
        figure, *_ = compute_figures([outcome])
        echo(escape(f"{_named(scenario, name)}: {figure.measure} {figure.measured}"), err=True)
        return outcome

    found, missing = _of_cases(chosen, simulated)
    for text in dict.fromkeys(n.text for outcome in found for n in outcome.notices if n.level == "info"):
        echo(f"note: {text}", err=True)  # warnings have been logged
    if report:
        from .report import render

        write(report, render(found, missing))
    by_scenario = groupby(found, lambda outcome: outcome.scenario)
    figures = [figure for _, of_it in by_scenario for figure in compute_figures(of_it)]
    rows = [(figure.scenario, *figure.row) for figure in figures]
    lines = [table(("SCENARIO", "CASE", "MEASURE", "PUBLISHED", "MEASURED"), rows)]
    lines += [escape(f"{name} was not simulated: {reason}") for name, reason in missing.items()]
    data = {
        "figures": [asdict(figure) for figure in figures],
        "runs": [outcome.as_json() for outcome in found],
        "missing": missing,
    }
    emit(data, "\n".join(lines), as_json=as_json)
    if missing:
        raise SystemExit(EXIT_FAILED)


def _named(scenario: Scenario, case: str) -> str:
    return f"{scenario.name}, {case}" if case else scenario.name


def _held(scenario: Scenario, name: str) -> tuple[str, str]:
    holdings = build_sites(scenario.cases[name]).holdings
    if holdings is None:
        return _named(scenario, name), "every site has examples of its own"
    return _named(scenario, name), f"labels differ by {holdings.mean_distance:.2f} on average\n{holdings.text()}"


def _of_cases(scenarios: Iterable[Scenario], do: Callable[[Scenario, str], T]) -> tuple[list[T], dict[str, str]]:
    """What comes of each case; and by name why nothing comes of another, or of a whole scenario, as for want of data.

    Raises:
        FoedusError: nothing comes of any, for this reason first.
    """
    found: list[T] = []
    errors: list[FoedusError] = []
    missing: dict[str, str] = {}
    for scenario in scenarios:
        reasons: dict[str, str] = {}
        for name in scenario.cases:
            try:
                found.append(do(scenario, name))
            except FoedusError as error:
                errors.append(error)
                reasons[name] = f"{error}; {error.hint}" if error.hint else str(error)
        for_all = len(reasons) == len(scenario.cases) and len(set(reasons.values())) == 1
        missing |= {scenario.name if for_all else _named(scenario, name): reason for name, reason in reasons.items()}
    if errors and not found:
        raise errors[0]
    return found, missing
