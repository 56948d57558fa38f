"""Tell a site's administrator which records and columns a study uses. The text stays at the site."""

from __future__ import annotations

from functools import lru_cache
from pathlib import Path

from ...errors import FoedusError
from ...planning.tabular import TASK_NAME
from ..analytics.step_records import identify_file
from ..home import SiteHome
from ..policy import Policy
from ..surveys import SurveyStore
from ..tables.registered import TableEntry, read_entry
from .overview import Study


def describe_data(home: SiteHome, policy: Policy, study: Study) -> list[str]:
    """Return the number of records and patients, and the columns. This reads a registered table once per version."""
    survey = SurveyStore(home).read(study.task, study.code_sha256) if study.task in policy.tasks else None
    names = study.columns or (survey.columns if survey else ())
    columns = f"Columns: {', '.join(names) or 'not declared'}."
    if names and not study.columns:  # a layer declares only the columns that pass through it
        columns = f"Declared input columns: {', '.join(names)}. The task also reads its labels, and may read more."
    if study.columns and study.task in ("", TASK_NAME) and policy.uses_table(study.columns):
        return [_describe_table(home, policy, study), columns]
    if survey is None or survey.num_records is None:
        source = f"dataset {study.dataset}" if study.dataset else "the source in site.toml"
        return [f"The records of {source}, which foedus has not counted.", columns]
    records = "{:,} training and {:,} test records".format(*survey.num_records)
    lines = [f"{records}{_format_people(survey.num_people)}, when last counted.", columns]
    plan = study.basis.terms.plan
    if plan is not None and any(not name.startswith("foedus.") for name in plan.training.parameters):
        lines.append("The plan's parameters may select other records.")
    return lines


def _describe_table(home: SiteHome, policy: Policy, study: Study) -> str:
    try:
        entry = policy.data.find(study.columns)
        num_records, num_people = _count_table(
            home.path, entry.model_dump_json(), identify_file(home.path / entry.path)
        )
    except FoedusError as error:
        return f"A registered table, which cannot be counted: {error}."
    return f"The table {Path(entry.path).name}, which now has {num_records:,} records{_format_people(num_people)}."


@lru_cache(maxsize=32)
def _count_table(home: Path, entry_json: str, _version: tuple[int, ...]) -> tuple[int, int | None]:
    table = read_entry(TableEntry.model_validate_json(entry_json), home)
    return len(table), None if table.people is None else table.count_people()


def _format_people(count: int | None) -> str:
    return "" if count is None else f" of {count:,} patients"
