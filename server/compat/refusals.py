"""Conversion of a refusal's text to objections, for the sites of releases 0.1.0 to 0.3.0, which send no fields.

No other module of the server reads the wording of a refusal.
"""

from __future__ import annotations

import re
from dataclasses import replace

from ...core.review_rules import BUDGET_EXCEEDED, BUDGET_RESERVED
from ...errors import Objection, Remedy
from ...plan import DEFAULT_MIN_SITES
from ...protos.levels import Level

MODEL_REUSED = "policy/model-reused"
ROUND_FINISHED = "round/finished"

# The error code, a part of the text, and the objection's rule and remedy. An empty code stands for any.
_PHRASES: tuple[tuple[str, str, str, Remedy], ...] = (
    ("SiteVeto", " at the site, wh", "policy/hours", "time"),
    ("SiteVeto", "changed since the site allowed it", "policy/code", "approval"),
    ("SiteVeto", "awaits the approval of", "study/approval", "approval"),
    ("", "unequal-weights", "sum/weights", "equal-weights"),
    ("", "model-reused", MODEL_REUSED, "nothing"),
    ("", "already-revealed", ROUND_FINISHED, "nothing"),
    ("", "has finished with round", ROUND_FINISHED, "nothing"),
    # Release 0.1.0 has no watermarks, so a restored server needs retries until most sites have said this.
    ("", "was counted already", ROUND_FINISHED, "time"),
)
# Each pattern captures the size of the round that the site needs.
_SIZES = (
    ("policy/smallest-cohort", re.compile(r"the site's smallest_cohort is (\d{1,6})\b")),
    ("policy/smallest-cohort", re.compile(r"sites, the site's policy demands at least (\d{1,6})\b")),
    ("policy/table-sites", re.compile(r"sites, but the site's tables need (\d{1,6})\b")),
    ("committee/limits", re.compile(r"\(rounds of (\d{1,6}) sites avoid this\)")),
    ("sum/size", re.compile(r"min_survivors (?:\(.{1,40}\) )?is \d+, this site expects (\d{1,6})\b")),
)
_MIN_SITES = re.compile(r"min_sites is \d+, this site expects (\d{1,6})\b")


def parse_refusal(code: str, reason: str) -> tuple[Objection, ...]:
    """Return the objection that a refusal's text states, or none if its error code says all that is known."""
    for own_code, phrase, rule, remedy in _PHRASES:
        if own_code in ("", code) and phrase in reason:
            return (Objection(rule, reason, remedy=remedy, code=code),)
    for rule, pattern in _SIZES:
        if found := pattern.search(reason):
            return (Objection(rule, reason, remedy="sites", sites_needed=int(found[1]), code=code),)
    found = _MIN_SITES.search(reason)
    # A session's min_sites grows with its cohort only up to the default. A higher one needs another plan.
    if found and int(found[1]) <= DEFAULT_MIN_SITES:
        return (Objection("sum/size", reason, remedy="sites", sites_needed=int(found[1]), code=code),)
    return ()


def upgrade_objection(objection: Objection, level: Level) -> Objection:
    """A site of release 0.4.0 has one rule for a spent and a reserved budget. Assume the latter if it names a run."""
    if level < Level.V0_5 and objection.rule == BUDGET_EXCEEDED and " or reserved for " in objection.reason:
        doubt = "the site's foedus is too old to tell whether stopping a run frees enough, so upgrade it first"
        return replace(objection, rule=BUDGET_RESERVED, fix="; ".join(filter(None, (objection.fix, doubt))))
    return objection
