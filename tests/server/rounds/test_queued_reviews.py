"""The wait for the review of a site whose rehearsal is queued on its cluster."""

from types import SimpleNamespace

import pytest
from foedus.errors import TooFewSites
from foedus.plan import Cohort
from foedus.server.rounds.reviews import ReviewWait
from pulls import pulling


def find(wait, now, queued=("anna",), **cohort):
    run = SimpleNamespace(id="r", plan=pulling(1, cohort=Cohort(patience_seconds=1000, **cohort)))
    return wait._find_queue_wait(run, set(queued), now, starting=True)


def test_time_in_the_queue_adds_up_and_fails_a_run_before_any_charge():
    wait = ReviewWait(asked_since=5)
    assert find(wait, 10) == ("waiting for anna (queued on its cluster) to review the study", 1000)
    assert find(wait, 610, queued=()) is None
    assert wait.asked_since == 605
    assert find(wait, 700)[1] == 400
    with pytest.raises(TooFewSites, match="No site has trained or been charged"):
        find(wait, 1100)


def test_run_with_a_quorum_waits_and_then_goes_on():
    wait = ReviewWait()
    assert find(wait, 10, quorum=3)
    assert find(wait, 1010, quorum=3) is None
