"""Protection against differencing attacks when a site trains from the same model more than once.

A site's updates from one model are nearly identical, so subtracting sums over different cohorts isolates the sites that
are in only one of them. Enough sites of every earlier sum must therefore stay out of all later ones.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from ....errors import Objection
from ...events import Event
from ..parameters.descriptor import SessionDescriptor
from .policy import describe_cause

Cohort = frozenset[bytes]
_FIX = (
    "the difference of two aggregates can reveal an update: start from a model that no earlier run has used, or ask "
    "the site about secure.repeat_starts in its policy.toml"
)


@dataclass(frozen=True, slots=True)
class ModelUse:
    """An attempt in which this site sent a masked update of a given model.

    Attributes:
        colluders: the number of participants that may collude with the server.
        summed: the sites in the only sum that can have been unmasked; None if this site does not know them.
        noised: whether the ledger is known to bound the ε of the update.
        events: what the ledger has charged for the training of the whole run, if it has been read.
    """

    run: str
    round: int
    colluders: int
    summed: Cohort | None
    noised: bool = False
    events: tuple[Event, ...] = ()

    @property
    def work(self) -> tuple[str, int]:
        """Run and round. At most one attempt per round is unmasked."""
        return self.run, self.round


def object_to_reuse(reason: str, key: str) -> Objection:
    """Return the objection to another update of a model. Servers match "model-reused" in its ``reason``."""
    return Objection("policy/model-reused", reason, key, _FIX + describe_cause("trainings_per_model", key))


def find_fixed_cohort(session: SessionDescriptor) -> Cohort:
    """Return the participants if the session can open only the sum over all of them, else the empty set."""
    fixed = not session.staleness and session.needed_survivors == session.num_sites
    return frozenset(session.participants if fixed else ())


def check_same_participants(session: SessionDescriptor, earlier: Sequence[ModelUse]) -> str:
    """Return why the session may sum other sites than the earlier sums of its model did, or "" if it cannot."""
    cohort = find_fixed_cohort(session)
    if not cohort:
        return (
            "reusing a model needs synchronous rounds with protection 'masks' that tolerate no dropout (remove "
            "cohort.quorum and over_selection)"
        )
    if any(training.summed != cohort for training in earlier):
        return "an earlier sum of this model was, or may have been, over other participants"
    return ""


def check_model_reuse(participants: Collection[bytes], earlier: Sequence[ModelUse], min_honest: int, most: int) -> str:
    """Return why the site must not send another update of a model, or "" if it may.

    Each earlier sum must contain ``min_honest`` sites, in addition to the colluders, that are neither invited now nor
    in any later sum. Every linear combination of these sums and the next then covers at least that many honest sites,
    because nothing cancels those of its earliest sum. Sums unmasked without this site are not covered: three sums that
    no single site sees together can still be differenced.

    Args:
        participants: the ids of all sites invited now.
        earlier: attempts at other rounds, oldest first.
        min_honest: the minimum number of non-colluding sites in any sum that the server can derive.
        most: the maximum number of rounds per model.
    """
    rounds = {use.work for use in earlier}
    if not rounds:
        return ""
    latest = f"model-reused: this model was used in round {earlier[-1].round} of run {earlier[-1].run}"
    if len(rounds) >= most:
        return f"{latest}, and this site's trainings_per_model is {most}"
    now = frozenset(participants)
    for index, use in enumerate(earlier):
        if use.summed is None:
            return f"{latest}, and this site does not know which sum was unmasked"
        later = (other.summed or now for other in earlier[index + 1 :] if other.work != use.work)
        held_out = use.summed - now.union(*later)
        if len(held_out) < (needed := use.colluders + min_honest):
            return (
                f"{latest}: {len(held_out)} of the {len(use.summed)} sites in that sum are excluded now, expected at "
                f"least {needed} to prevent a differencing attack"
            )
    return ""
