"""Results as plain text."""

from __future__ import annotations

from ....core.output import escape, table
from ..analyses.results import Result, Results
from .cells import format_rows, list_notes


def format_results(results: Results) -> str:
    """Format results for a terminal, with control codes escaped. Figures are only in the report."""
    blocks = [block for result in results.results for block in _format_result(result)]
    sites = f"from {len(results.sites)} sites: {', '.join(results.sites)}"
    blocks.append(_join(sites, describe_privacy(results), *(f"warning: {text}" for text in results.warnings)))
    return "\n\n".join(blocks)


def describe_privacy(results: Results) -> str:
    """State whether the results are exact or have noise."""
    if results.epsilon is None:
        return "No noise was added: the results come from exact sums and have no differential privacy guarantee."
    delta = "" if results.delta is None else f" at δ = {results.delta:g}"
    return (
        f"The results include noise for differential privacy: ε = {results.epsilon:.4g}{delta} for each person, "
        "for all analyses together. If a site's table names no person, each row counts as one."
    )


def _format_result(result: Result) -> list[str]:
    count = "" if result.num_records is None else f" ({result.num_records:,} records)"
    problems = [f"failed: {result.problem}"] if result.problem else []
    blocks = [_join(f"== {result.title}{count} ==", *problems, *(f"warning: {text}" for text in result.warnings))]
    for one in result.tables:
        if one.is_shown and one.headings:
            labels = [heading.label for heading in one.headings]
            numeric = [index for index, heading in enumerate(one.headings) if heading.format != "text"]
            lines = [escape(one.title), table(labels, format_rows(one), right=numeric), *map(escape, list_notes(one))]
            blocks.append("\n".join(lines))
    return blocks


def _join(*lines: str) -> str:
    return "\n".join(map(escape, lines))
