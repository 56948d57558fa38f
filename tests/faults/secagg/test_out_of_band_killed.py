"""Secure aggregation with out-of-band share files resumes after SIGKILL to the server or a site.

The same session continues from the same files, and the sum is exact.
"""

from __future__ import annotations

import pytest
from foedus.plan import AggregatorPlan, SecureAggregation

pytestmark = [pytest.mark.faults, pytest.mark.slow]

SIX = {"a": 0.5, "b": -1.0, "c": 2.0, "d": 0.25, "e": 1.0, "x": 4.0}
DEALS, PRODUCTS, SUMS = 1, 4, 6  # phases; each has a message of every site, and an end
VARIABLE = "FOEDUS_TESTS_SHORT_MESSAGES"


class Trial:
    """One federation for all cases."""

    def __init__(self, made, secure):
        self.made, self.secure = made, secure
        made.start_server()
        secure.add_sites(made.trial, values=SIX)
        secure.start_together(made.trial, tuple(SIX)[:-1])
        made.start_x()
        self.is_the_mean(*self.submit())
        self.steps = made.steps()

    def submit(self, server_dies_at=0):
        self.made.server_dies_at(server_dies_at)
        start = next(self.made.starts)
        planned = self.secure.secure_plan(self.made.trial, minimum=len(SIX))
        changes = {
            "protection": "shares",
            "cohort": planned.cohort.model_copy(update={"quorum": len(SIX)}),
            "aggregator": AggregatorPlan(name="mean"),
            "secure": SecureAggregation(scale=self.secure.SCALE, wrong_holders=0),
        }
        return self.made.fed.submit(planned.model_copy(update=changes), self.secure.initial(start)), start

    def is_the_mean(self, run, start):
        self.made.is_the_mean(run, start, *SIX.values())
        assert self.made.trial.verdicts(run, 1) == dict.fromkeys(SIX, "accepted")

    def goes_on(self, number):
        """A server that dies at a step of a run is started again, and the run ends as if nothing had been."""
        run, start = self.submit(number)
        self.made.dies("server")
        self.made.start_server()
        self.is_the_mean(run, start)


@pytest.fixture(scope="module")
def trial(tmp_path_factory, module_trial, secure):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(VARIABLE, "1")
        yield Trial(secure.Mortal(module_trial(tmp_path_factory.mktemp("apart"))), secure)


def test_deals_and_sums_come_as_files(trial):
    renamed = [step for step in trial.steps if step.startswith("replace") and "~" in step]
    assert len(renamed) == 2 * len(SIX)


@pytest.mark.parametrize("side", ["before", "after"])
@pytest.mark.parametrize("which", ["first", "last"])
@pytest.mark.parametrize("phase", [DEALS, PRODUCTS, SUMS])
def test_a_server_killed_around_a_message_goes_on(trial, phase, which, side):
    numbers = trial.secure.numbered(trial.steps, trial.secure.MESSAGE, side)
    trial.goes_on(numbers[phase * (len(SIX) + 1) + (0 if which == "first" else len(SIX) - 1)])


@pytest.mark.parametrize("which", [0, len(SIX), -1], ids=["first deal", "first sums", "last sums"])
def test_a_server_killed_before_a_file_has_its_name_goes_on(trial, which):
    trial.goes_on(trial.secure.numbered(trial.steps, "~", "replace")[which])


@pytest.mark.parametrize(
    "order",
    [
        *("file vector", "file deal", "DEALT before", "DEALT after", "AGREED after", "ANSWERED before"),
        *("ANSWERED after", "file summed", "ACKED before", "ACKED after", "file answer", "REVEALED before"),
        "REVEALED after",
    ],
)
def test_a_site_killed_around_a_state_or_a_file_goes_on_where_it_was(trial, order):
    trial.made.x_dies_at(order)
    run, start = trial.submit()
    trial.made.dies("x")
    trial.made.start_x()
    trial.is_the_mean(run, start)
