"""Whether a model may be trained from once more after a sum of updates of it was or may have been opened.

Updates of one model are nearly alike in every round, so that sums over different sites subtract: what is in one and
not in the other is left. So of every earlier sum enough sites sit out, all the while.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from ..parameters.descriptor import Mode, SessionDescriptor

Cohort = frozenset[bytes]


@dataclass(frozen=True, slots=True)
class ModelUse:
    """An attempt at a round in which this site has sent its update of a model, masked or shared.

    Attributes:
        run, round: which.
        colluders: how many of those asked may collude with the server.
        summed: the sites in the only sum that can have been opened; None if this site does not know them.
    """

    run: str
    round: int
    colluders: int
    summed: Cohort | None

    @property
    def work(self) -> tuple[str, int]:
        """The round; of its attempts one at the most is opened."""
        return self.run, self.round


def find_fixed_cohort(session: SessionDescriptor) -> Cohort:
    """Return the participants if the session can open only the sum over all of them, else the empty set."""
    fixed = session.mode is Mode.MASKS and not session.staleness and session.needed_survivors == session.num_sites
    return frozenset(session.participants if fixed else ())


def check_same_participants(session: SessionDescriptor, earlier: Sequence[ModelUse]) -> str:
    """Return why the session may sum other sites than the earlier sums of its model did, or "" if it cannot."""
    cohort = find_fixed_cohort(session)
    if not cohort:
        return "a repeat needs synchronous masks that tolerate no dropout (remove cohort.quorum and over_selection)"
    if any(training.summed != cohort for training in earlier):
        return "an earlier sum of this model was, or may have been, over other participants"
    return ""


def check_model_reuse(participants: Collection[bytes], earlier: Sequence[ModelUse], min_honest: int, most: int) -> str:
    """Why no update of a model must be sent once more; "" if it may be.

    Of each earlier sum, so many sites must neither take part now nor be in a sum after it, that ``min_honest`` are
    left without the colluding ones. Then no combination of all these sums and of any that can follow, however it
    weighs the updates, is of fewer: the earliest sum in it keeps those sites, which nothing else has. Sums that were
    opened without this site are not among them: three over cohorts that no site sees together can still subtract.

    Args:
        participants: the ids of all that are asked now.
        earlier: attempts at other rounds, in order of time.
        min_honest: fewest sites beside the colluding ones, in whatever can be worked out.
        most: in so many rounds an update of one model may be sent.
    """
    rounds = {one.work for one in earlier}
    if not rounds:
        return ""
    latest = f"model-reused: this model was used in round {earlier[-1].round} of run {earlier[-1].run}"
    if len(rounds) >= most:
        return f"{latest}, and this site sends an update of one in {most} rounds at the most"
    now = frozenset(participants)
    for place, one in enumerate(earlier):
        if one.summed is None:
            return f"{latest}, and this site does not know which sum of it was opened"
        later = (other.summed or now for other in earlier[place + 1 :] if other.work != one.work)
        resting = one.summed - now.union(*later)
        if len(resting) < (fewest := one.colluders + min_honest):
            return (
                f"{latest}: {len(resting)} of the {len(one.summed)} sites in that sum sit out now, expected at least "
                f"{fewest}, since the difference of two sums tells of those that are in one alone"
            )
    return ""
