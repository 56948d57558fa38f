"""Write a report's folder: an HTML page without scripts, the tables as CSV and the figures as SVG."""

from __future__ import annotations

import json
import os
import re
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, get_args

import tomlkit

from .... import __version__
from ....columns.dictionary import Variable
from ....core.files import write
from ....core.overwrite import check_folder, draft_folder
from ....core.spreadsheet import format_csv
from ....web.templates import make_environment
from ..analyses.methods.registry import Analysis
from ..analyses.results import Results, Table
from .cells import format_rows, list_notes
from .forest import draw_forest
from .performance import draw_calibration, draw_roc
from .survival import draw_survival
from .text import describe_privacy

if TYPE_CHECKING:
    from jinja2 import Template

PAGE = "report.html"
_NAMES = r"report\.html|[0-9]+-({methods})-?[a-z0-9-]*\.(csv|svg|json)"
_PLOTS = {"forest": draw_forest, "survival": draw_survival, "roc": draw_roc, "calibration": draw_calibration}

_Files = dict[str, Table | str]


def write_report(results: Results, folder: str | os.PathLike[str], *, overwrite: bool = False) -> Path:
    """Write the results of analyses to a folder, and return the path of its ``report.html``.

    The folder also gets each table as CSV at full precision, each figure as SVG, and each boosted model in XGBoost's
    JSON format. The files of an earlier report in it are replaced or removed, and other files are kept.

    Raises:
        ConfigError: The folder has a file that is in the way and does not belong to a report, and ``overwrite``
            is not set.
        StoreError: The folder cannot be written.
    """
    with draft_folder(Path(folder), _NAMES.format(methods=""), overwrite=overwrite) as draft:
        for name, content in _render(results).items():
            if isinstance(content, Table):
                write(draft / name, format_csv([heading.key for heading in content.headings], content.rows))
            else:
                write(draft / name, content)
    return Path(folder, PAGE)


def check_report_folder(folder: str | os.PathLike[str], *, overwrite: bool = False) -> None:
    """Raise if ``write_report`` could refuse the folder. Call it before an analysis."""
    models = get_args(get_args(Analysis)[0])
    methods = "|".join(get_args(model.model_fields["method"].annotation)[0] for model in models)
    check_folder(Path(folder), _NAMES.format(methods=methods), overwrite=overwrite)


def _render(results: Results) -> _Files:
    """Return the report's files by name."""
    files: _Files = {}
    sections = []
    for number, result in enumerate(results.results, 1):
        stem = f"{number}-{result.method}"
        tables = [(table, _add(files, f"{stem}-{table.name}", "csv", table)) for table in result.tables]
        figures = []
        for figure in result.figures:
            svg = _PLOTS[figure.kind](figure, result.table(figure.table))
            figures.append((figure, svg, _add(files, f"{stem}-{figure.kind}", "svg", svg)))
        model = _add(files, f"{stem}-model", "json", result.model_json) if result.model_json else ""
        sections.append({"result": result, "tables": tables, "figures": figures, "model": model})
    page = _load_page()
    files[PAGE] = page.render(
        results=results,
        sections=sections,
        privacy=describe_privacy(results),
        facts=list_facts(results),
        dictionary=describe_dictionary(results),
        query=format_query(results),
        version=__version__,
    )
    return files


@cache
def _load_page() -> Template:
    environment = make_environment(__package__)
    environment.filters.update(rows=format_rows, notes=list_notes)
    return environment.get_template(PAGE)


def _add(files: _Files, stem: str, suffix: str, content: Table | str) -> str:
    """Add a file under a name that is unique and has no special characters, and return that name."""
    stem = re.sub("[^a-z0-9]+", "-", stem.lower())[:80]
    name, number = f"{stem}.{suffix}", 1
    while name in files:
        number += 1
        name = f"{stem}-{number}.{suffix}"
    files[name] = content
    return name


def list_facts(results: Results) -> list[str]:
    """Return a line each for the purpose, the approval and the date, if they are known."""
    facts = {"Purpose": results.purpose, "Approval": results.approval_reference}
    if results.finished:
        facts["Date"] = f"{datetime.fromtimestamp(results.finished, UTC):%Y-%m-%d %H:%M} UTC"
    return [f"{label}: {text}" for label, text in facts.items() if text]


def describe_dictionary(results: Results) -> dict[str, str]:
    """Return the definition of each column in the query's dictionary."""
    dictionary = json.loads(results.query_json or "{}").get("dictionary", {})
    return {name: Variable.model_validate(one).describe() for name, one in dictionary.items()}


def format_query(results: Results) -> str:
    """Return the query as a TOML file, or "" if it is unknown."""
    values = json.loads(results.query_json or "{}", object_hook=_drop_empty)
    return tomlkit.dumps(values)


def _drop_empty(table: dict[str, object]) -> dict[str, object]:
    return {key: value for key, value in table.items() if value not in (None, "", {})}
