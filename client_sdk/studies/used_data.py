"""Tell a site's administrator which records and columns a study uses. The text stays at the site."""

from __future__ import annotations

from functools import lru_cache
from pathlib import Path

from ...core import extensions
from ...core.configuration import load
from ...core.extensions import TABULAR_TASK
from ...errors import FoedusError
from ..config import SiteConfig
from ..policy import Policy
from ..policy.tables.registered import TableEntry
from ..storage.home import SiteHome
from .overview import Study
from .surveys import SurveyStore


def describe_data(home: SiteHome, policy: Policy, study: Study) -> list[str]:
    """Return the number of records and patients, and the columns. This reads a registered table once per version."""
    survey = SurveyStore(home).read(study.task, study.code_sha256) if study.task in policy.tasks else None
    names = study.columns or (survey.columns if survey else ())
    columns = f"Columns: {', '.join(names) or 'not declared'}."
    if names and not study.columns:  # a layer declares only the columns that pass through it
        columns = (
            f"Declared input columns: {', '.join(names)}. The task also reads its labels, and may read other columns."
        )
    if study.columns and study.task in ("", TABULAR_TASK) and policy.uses_table(study.columns):
        return [_describe_table(home, policy, study), columns]
    source = f"Our dataset “{study.dataset}”" if study.dataset else "The records in site.toml"
    if task := load(SiteConfig, home.config).tasks.get(study.task):  # its parameters may hold a password
        source += f", read by {Path(task.entry).name}"
    if survey is None or survey.num_records is None:
        return [f"{source}. foedus has not counted its records.", columns]
    records = "{:,} records for training and {:,} for evaluation".format(*survey.num_records)
    lines = [f"{source}. Last count: {records}{_format_people(survey.num_people)}.", columns]
    plan = study.basis.terms.plan
    if plan is not None and any(not name.startswith("foedus.") for name in plan.training.parameters):
        lines.append("The plan's parameters may select other records.")
    return lines


def _describe_table(home: SiteHome, policy: Policy, study: Study) -> str:
    try:
        entry = policy.data.find(study.columns)
        status = (home.path / entry.path).stat()
        num_records, num_people = _count_table(home.path, entry.model_dump_json(), (status.st_size, status.st_ctime_ns))
    except (FoedusError, OSError) as error:
        return f"A registered table, which cannot be counted: {error}."
    return f"The table {Path(entry.path).name}, which now has {num_records:,} records{_format_people(num_people)}."


@lru_cache(maxsize=32)
def _count_table(home: Path, entry_json: str, _version: tuple[int, ...]) -> tuple[int, int | None]:
    table = extensions.table_readers.read_entry(TableEntry.model_validate_json(entry_json), home)
    return len(table), None if table.people is None else table.count_people()


def _format_people(count: int | None) -> str:
    return " (patients not counted)" if count is None else f", of {count:,} patients"
