"""Classification of a site's refusal: whether it is permanent, and what would end it. These functions are pure."""

from __future__ import annotations

from typing import Protocol

from ... import errors
from ...core.review_rules import MODEL_REUSED, ROUND_FINISHED
from ...errors import Objection

# A site answers the same request with these errors until someone changes the plan, the policy or the task.
_PERMANENT_ERRORS = (
    errors.PolicyRefused,
    errors.ConfigError,
    errors.NotFound,
    errors.ProtocolError,
    errors.BaseUnavailable,
    errors.SiteStateLost,
)
_PASSING = ("approval", "time")  # the remedies that need nothing from the server


class Answer(Protocol):
    """A refusal as a message or as a stored record. A record of another failure has only a code and a reason."""

    @property
    def code(self) -> str: ...

    @property
    def reason(self) -> str: ...

    @property
    def objections(self) -> tuple[Objection, ...]: ...


def is_permanent(answer: Answer) -> bool:
    """Return whether a site is expected to repeat a refusal or an invalid response if it is asked the same again."""
    if answer.objections:
        return any(one.remedy not in _PASSING for one in answer.objections)
    error = errors.error_classes().get(answer.code)
    if error is None or error in (errors.CorruptTransfer, errors.StaleRound):
        return False
    return issubclass(error, _PERMANENT_ERRORS)


def is_policy_refusal(answer: Answer) -> bool:
    """Return whether a site's policy, privacy budget or ``max_rounds`` keeps it out of the run for now."""
    error = errors.error_classes().get(answer.code)
    return error is not None and issubclass(error, errors.PolicyRefused) and is_permanent(answer)


def count_sites_needed(answer: Answer) -> int:
    """Return the size of a round in which the site would take part, or 0 if more sites would not end its refusal."""
    if any(one.remedy == "nothing" for one in answer.objections):
        return 0
    return max((one.sites_needed for one in answer.objections if one.remedy == "sites"), default=0)


def needs_only_equal_weights(answer: Answer) -> bool:
    """Return whether the site would join the same session with equal weights."""
    return {one.remedy for one in answer.objections} == {"equal-weights"}


def refuses_used_model(answer: Answer) -> bool:
    """Return whether the site has already sent an update of the round's model in another run."""
    return any(one.rule == MODEL_REUSED for one in answer.objections)


def refuses_finished_round(answer: Answer) -> bool:
    """Return whether the round is over at the site, which suggests that the server was restored from a backup."""
    return any(one.rule == ROUND_FINISHED for one in answer.objections)


def describe_refusal(answer: Answer) -> str:
    """Return the code and the reason, followed by the fixes that the reason does not state."""
    fixes = dict.fromkeys(one.fix for one in answer.objections if one.fix not in answer.reason)
    return "; ".join([f"{answer.code}: {answer.reason}", *fixes])
