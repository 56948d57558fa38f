"""A run ends with a byte-identical model after SIGKILL between any two of the server's disk writes."""

from __future__ import annotations

import pytest
from foedus.plan import AggregatorPlan, FedAdam
from kill_sweep import (
    FINAL_STEPS,
    PLAIN_STEPS,
    find_states,
    make_model,
    omit_reports,
)

pytestmark = [pytest.mark.faults, pytest.mark.slow]

CLIPPING = AggregatorPlan(name="centered-clipping", clip=1.0)  # both it and the optimizer keep state between rounds
FIRST_ROUND = [
    *PLAIN_STEPS,
    *("writing an upload #2", "storing an upload #2", "recording the train response #2", "storing a blob #3"),
    *("emptying a folder #2", "recording the evaluate response #2"),
]
REPORTS = ["recording the code", "recording the ledger state of a"]
SECOND_ROUND = [
    *("opening round", "closing round", "storing a blob #3", "committing round", "deleting a blob #2"),
    *("evaluating round", *FINAL_STEPS),
]


def make_plan(sweep):
    return sweep.trial.plan(2, server_optimizer=FedAdam(name="fedadam"), aggregator=CLIPPING)


def summarise(sweep, run):
    done = sweep.fed.show(run)
    return {
        "model": done.last_sha256,
        "best": done.best_sha256,
        "rounds": [(r.number, r.state, r.model_sha256, dict(r.training_metrics)) for r in done.rounds],
        "evaluations": [dict(r.evaluation_metrics) for r in done.rounds],
        "scores": [[(p.site, p.verdict, p.weight, p.score) for p in r.participations] for r in done.rounds],
    }


@pytest.fixture(scope="module")
def sweep(new_sweep):
    sweep = new_sweep()
    for site, value in (("a", 1.0), ("b", 3.0)):
        sweep.trial.add(site, value, start=False, examples=int(value), grow=0.25)
    sweep.trial.start_together("a", "b")
    sweep.expected = summarise(sweep, sweep.trace(make_plan(sweep), make_model(0)))
    return sweep


@pytest.mark.sample
def test_cases_cover_all_states(sweep):
    assert set(REPORTS) <= set(sweep.steps)
    steps = omit_reports(sweep.steps)
    second = steps.index("round 2: opening round")
    assert find_states(steps[:second]) == set(FIRST_ROUND)
    assert find_states([step.removeprefix("round 2: ") for step in steps[second:]]) <= {
        *FIRST_ROUND,
        *SECOND_ROUND,
    }


@pytest.mark.sample("storing an upload", "round 2: storing a blob #3")
@pytest.mark.parametrize("step", [*FIRST_ROUND, *REPORTS, *(f"round 2: {step}" for step in SECOND_ROUND)])
def test_killed_at_step(sweep, step):
    scored = sweep.trial.sites()["a"].rounds_judged
    assert summarise(sweep, sweep.run(make_plan(sweep), make_model(0), server=step)) == sweep.expected
    assert sweep.list_trained() == ["a train 1", "a train 2", "b train 1", "b train 2"]
    assert sweep.trial.sites()["a"].rounds_judged == scored + 2
    sweep.trial.until(lambda: not any(map(sweep.trial.waiting_parcels, "ab")), "the sites' outboxes are empty")
