"""Each fault that the verdict claims to find, under each way to end a simulated run, with and without DP."""

import foedus
import pytest
from foedus.simulations.inprocess.executors import TaskExecutor
from planted_faults import CHECKS, FAULTS, check_verdict, make_plan, make_tasks

# The checks that may be impossible, by ending and DP-SGD. "budget" is that of site-level DP.
CELLS = {
    ("last", False): (),
    ("schedule", False): (),
    ("target", False): (),
    ("budget", False): (),
    ("stop", False): (),
    ("last", True): (),
    ("target", True): ("calibration", "sites"),  # its evaluations share the ε equally
    ("stop", True): CHECKS,
}
MATRIX = [
    pytest.param(fault, ending, is_private, marks=[pytest.mark.middle] * (ending != "target" or is_private))
    for ending, is_private in CELLS
    for fault in ("none", *FAULTS)
    if (fault, ending) != ("deciding-site", "budget")  # without a robust rule, the verdict trusts every site
]


def stop_after(monkeypatch, last):
    monkeypatch.setattr(TaskExecutor, "ends_after", lambda _, number: number == last)


@pytest.mark.parametrize(("fault", "ending", "is_private"), MATRIX)
def test_a_fault_is_named_or_its_check_is_reported_as_impossible(monkeypatch, fault, ending, is_private):
    if ending == "stop":
        stop_after(monkeypatch, 3)
    plan = make_plan(ending, fault, is_private=is_private)
    history = foedus.simulate(make_tasks(fault), plan)
    assert (len(history.rounds) == plan.get("rounds", 60)) == (ending == "last")
    may_lack = CELLS[ending, is_private]
    if is_private and fault in ("none", "failing-site"):  # their intervals end near a limit, so the noise decides
        may_lack += ("calibration", "sites")
    check_verdict(history.verdict, fault, may_lack)


def test_a_stop_between_two_evaluations_leaves_the_last_model_unchecked(monkeypatch):
    stop_after(monkeypatch, 3)
    plan = make_plan("stop", "miscalibrated", is_private=False) | {"evaluation": {"every": 2}}
    verdict = foedus.simulate(make_tasks("miscalibrated"), plan).verdict
    assert (verdict.usable, verdict.round, verdict.unchecked[0]) == (False, 2, "last_model")
    assert verdict.result.startswith("The last model was not evaluated.")


@pytest.mark.parametrize(("fault", "may_lack"), [("miscalibrated", ()), ("failing-site", ("sites",))])
def test_masks_hide_only_the_single_sites(fault, may_lack):
    plan = make_plan("last", fault, is_private=False) | {
        "evaluation": {"protection": "masks", "metrics": ["auc", "ece"]}
    }
    verdict = foedus.simulate(make_tasks(fault), plan).verdict
    check_verdict(verdict, fault, may_lack)
    assert "Masks hide" in verdict.result
