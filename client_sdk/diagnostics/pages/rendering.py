"""The templates of the site's pages, and its report."""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from dataclasses import dataclass
from importlib.resources import files
from typing import TYPE_CHECKING

from .... import __version__
from ....web.templates import make_environment
from ...studies import display
from ...studies.entries import Disclosure
from ...studies.risks import GRAVE
from .budget_chart import draw_budget, find_unbounded
from .snapshot import Snapshot

if TYPE_CHECKING:
    from jinja2 import Environment


@dataclass(frozen=True, slots=True)
class Total:
    """The total of one kind of data sent. ``num_bytes`` leaves out the ``num_unsized`` items of unknown size."""

    kind: str
    count: int
    num_bytes: int
    num_unsized: int


def load_templates() -> Environment:
    """Return the templates, which escape all text."""
    environment = make_environment(__package__, "templates")
    environment.filters.update(
        facts=display.group_facts,
        totals=sum_disclosures,
        data=display.format_data,
        chart=draw_budget,
        unbounded=find_unbounded,
        json_lines=lambda values: json.dumps(values, indent=2, ensure_ascii=False).split("\n"),
    )
    environment.tests["infinite"] = lambda value: value == math.inf
    environment.tests["grave"] = lambda risk: risk.startswith(GRAVE)
    return environment


def render_report(snapshot: Snapshot, now: float) -> str:
    """Render a self-contained page with every study, and everything that has left the site for it."""
    styles = (files(__package__) / "static" / "site.css").read_text(encoding="utf-8")
    template = load_templates().get_template("report.html")
    return template.render(site=snapshot, now=now, version=__version__, styles=styles)


def sum_disclosures(disclosures: Sequence[Disclosure]) -> list[Total]:
    """Return the totals by kind, in the order of their first occurrence."""
    sizes: dict[str, list[int | None]] = {}
    for one in disclosures:
        sizes.setdefault(one.kind, []).append(one.num_bytes)
    return [Total(kind, len(found), sum(filter(None, found)), found.count(None)) for kind, found in sizes.items()]
