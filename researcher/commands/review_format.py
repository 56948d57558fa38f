"""The text and the exit status of ``--dry-run``. All text that comes from the sites is escaped."""

from __future__ import annotations

import textwrap

from ...core.output import escape, table
from ...errors import EXIT_FAILED, EXIT_REFUSED
from ...server.api.results import RunReview, SiteReview, describe_notices
from ...server.monitoring.refusals import group_sites
from .run_format import format_notice
from .run_summary import format_summary

WIDTH = 120
_REMEDIES = {
    "approval": "the site's administrator approves the study",
    "time": "the site is available again",
    "equal-weights": "the run falls back to equal weights",
}


def get_exit_status(review: RunReview) -> int:
    """Return 0 if the run needs nothing more from its submitter."""
    return {"accepted": 0, "waiting": 0, "refused": EXIT_REFUSED}.get(review.state, EXIT_FAILED)


def format_review(review: RunReview) -> str:
    """Format the sites' answers, their objections with the fixes, the summary, the warnings and the verdict."""
    rows = [(one.site, _describe_answer(one), one.metrics or "-", _describe_budget(one)) for one in review.sites]
    sections = [
        table(("SITE", "ANSWER", "METRICS", "PRIVACY BUDGET"), rows) if rows else "",
        *_format_objections(review),
        format_summary(review),
        "\n".join(_list_warnings(review)),
        _format_verdict(review),
    ]
    return "\n\n".join(filter(None, sections))


def _describe_answer(review: SiteReview) -> str:
    if review.absence:
        return f"no review: {review.absence}"
    if not review.objections:
        return "accepts"
    if review.accepts:
        return "objects to the evaluation"
    if not _is_awaited(review):
        return "refuses"
    return "must approve first" if any(one.remedy == "approval" for one in review.objections) else "accepts later"


def _is_awaited(review: SiteReview) -> bool:
    """Return whether only an approval or time keeps a site from taking part."""
    remedies = {one.remedy for one in review.objections if one.scope == "study"}
    return bool(remedies) and remedies <= {"approval", "time"}


def _describe_budget(review: SiteReview) -> str:
    if review.absence:
        return "-"
    return "limited" if review.has_budget else "unlimited"


def _format_objections(review: RunReview) -> list[str]:
    """Return a paragraph for each objection, with all sites that raise it."""
    paragraphs = []
    for sites, objection in group_sites((one.site, objection) for one in review.sites for objection in one.objections):
        subject = "evaluation" if objection.scope == "evaluation" else "study"
        until = _REMEDIES.get(objection.remedy, "")
        if objection.remedy == "sites":
            until = f"a round has {objection.sites_needed} sites"
        fields = {"reason": objection.reason, "key": objection.key, "fix": objection.fix, "until": until}
        lines = [_wrap(f"  {label:8}", text) for label, text in fields.items() if text]
        paragraphs.append("\n".join([f"Objection of {escape(sites)} to the {subject}:", *lines]))
    return paragraphs


def _list_warnings(review: RunReview) -> list[str]:
    warnings = describe_notices(notice for notice in review.notices if notice.level == "warning")
    return [escape(format_notice(warning)) for warning in warnings]


def _format_verdict(review: RunReview) -> str:
    name, reason = review.plan["name"], review.reason
    if review.state == "refused":
        text = f"{name} would be refused: {_drop_objections(review)}"
    elif review.state == "accepted":
        text = f"{name} would start"
    elif review.state == "waiting":
        awaited = [one.site for one in review.sites if _is_awaited(one)]
        text = f"{name} can be submitted, and will wait for {', '.join(awaited)}"
    else:
        text = f"{name} cannot start yet: {reason}"
    refusing = [one.site for one in review.sites if not (one.absence or one.accepts or _is_awaited(one))]
    if refusing and review.state in ("accepted", "waiting"):
        text += f"; it would run without {', '.join(refusing)}"
    unknown = [one.site for one in review.sites if one.absence]
    if unknown and review.state != "refused":
        text += f"; {', '.join(unknown)} could still refuse it"
    return f"{escape(text)}\nThis was a dry run: nothing was submitted, and no privacy budget was spent."


def _drop_objections(review: RunReview) -> str:
    """Return the reason without its list of objections, which are printed above it. The list begins with a site."""
    cause, _, rest = review.reason.partition(": ")
    if any(rest.startswith((f"{one.site} (", f"{one.site}, ")) for one in review.sites):
        return cause
    return review.reason


def _wrap(label: str, text: str) -> str:
    indent = " " * len(label)
    return textwrap.fill(escape(text), WIDTH, initial_indent=label, subsequent_indent=indent, break_on_hyphens=False)
