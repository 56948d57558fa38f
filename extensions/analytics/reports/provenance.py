"""The query, purpose and date behind a set of results, as a report shows them."""

from __future__ import annotations

import json
from datetime import UTC, datetime

import tomlkit

from ....core.columns.dictionary import Variable
from ..analyses.results import Results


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
