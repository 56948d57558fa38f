"""Tell a site's administrator which other studies have used the records of an open one. The text stays at the site."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from ...core.output import format_time
from ...errors import FoedusError
from ..policy.ledger.entries import Charge
from ..policy.ledger.new_budgets import NewBudget, NewBudgets
from ..policy.ledger.paid_records import list_paid, read_records
from .conflicts import SiteFiles
from .history import History
from .surveys import SurveyStore

SHARED_BUDGET = "which shared this budget"


def describe_earlier(
    files: SiteFiles, histories: Mapping[str, History], study: str, dataset: str, task: str
) -> Iterator[str]:
    """Name the studies of the same dataset, and those of others that have paid for some of the task's records."""
    folder = files.home.path / files.ledger.folder
    runs = {(one.use.dataset, one.use.run): None for one in files.entries if isinstance(one, Charge)}
    shared: set[tuple[str, str]] = set()
    budgets: list[NewBudget] = []
    try:
        budgets = NewBudgets(folder).read()
        if task and (records := read_records(SurveyStore(files.home).locate_keys(task))):
            shared = {(one.dataset, one.run) for one in list_paid(folder, files.entries) if records.overlaps(one)}
    except FoedusError as error:
        yield f"unknown for other datasets, because {error}"
    names: dict[str, dict[str, None]] = {}
    for paying, run in runs:
        history = histories[run]
        if history.id != study and (paying == dataset or (paying, run) in shared):
            name = history.proposals[-1].name if history.proposals else ""
            names.setdefault(paying, {})[f"{history.id} {name}".rstrip()] = None
    for paying, studies in names.items():
        text = SHARED_BUDGET
        if paying != dataset:
            text = f"which used some of the same records under the budget of dataset {paying}. Their ε is additional"
        yield f"{', '.join(studies)}, {text}"
    for one in budgets:
        if one.dataset == dataset and one.unchecked:
            confirmed = f"{one.user} confirmed at {format_time(one.unix_seconds)} that the patients are new"
            yield f"others may be unknown: {confirmed}. {' '.join(one.unchecked)}"
