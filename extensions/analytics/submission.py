"""Check that a new query is unambiguous. These are not validators, since stored queries must remain readable."""

from __future__ import annotations

from ...columns.roles import find_time_unit
from ...core.booleans import BOOLEANS
from ...errors import ConfigError
from .analyses.method import Context, OutcomeMethod
from .query import Count, Profile, Query, Top

_IS_EVENT = {
    **BOOLEANS,
    **dict.fromkeys(("0", "alive", "living", "survived", "censored", "absent", "negative", "none", "control"), 0.0),
    **dict.fromkeys(("1", "dead", "died", "death", "deceased", "event", "present", "positive", "case"), 1.0),
}


def check_submission(query: Query) -> None:
    """Raise ``ConfigError`` if an analysis leaves its event or its unit of time open."""
    context = query.context
    for index, analysis in enumerate(query.analyses):
        if isinstance(analysis, OutcomeMethod):
            _require_event(analysis, index, context)
        follow_up = query.find_follow_up(index)
        if follow_up is not None and not find_time_unit(follow_up.time, context.variables[follow_up.time]):
            raise ConfigError(
                f"the time {follow_up.time!r} has no unit, so one site's days could be pooled with another's months",
                hint='define it in [dictionary], such as with { type = "number", unit = "months" }',
            )


def warn_of_undefined(query: Query) -> list[str]:
    """Return a warning if the query pools numbers that its dictionary does not define."""
    names = list(query.columns)
    if query.questions:
        names = [one.column for one in query.questions if not isinstance(one, Count | Top | Profile)]
    undefined = [name for name in dict.fromkeys(names) if name not in (query.dictionary or ())]
    if not undefined:
        return []
    return [
        f"the dictionary does not define {', '.join(map(repr, undefined))}, so the sites may differ unnoticed in "
        "their units and codes; add each to [dictionary]"
    ]


def _require_event(analysis: OutcomeMethod, index: int, context: Context) -> None:
    categories = list(context.variables[analysis.outcome_column].categories)
    if not categories or analysis.find_event_value(context) is not None:
        return
    if [_IS_EVENT.get(name.casefold()) for name in categories] != [0, 1]:
        raise ConfigError(
            f"analysis {index + 1} does not say which category of {analysis.outcome_column!r} is the event",
            hint=f"add event_value = {categories[0]!r} or event_value = {categories[1]!r} to it",
        )
