"""Each fault that the verdict claims to find, under each way to end a simulated run, with and without DP."""

from dataclasses import replace

import foedus
import pytest
import torch
from foedus.simulations.inprocess.executors import TaskExecutor
from planted_faults import CHECKS, FAULTS, SIZES, check_verdict, draw, make_plan, make_task, make_tasks
from torch.utils.data import TensorDataset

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


def choose_tier(fault, ending, is_private):
    """A private cell takes about five seconds, and the others one."""
    if is_private and ending != "last" and fault != "miscalibrated":
        return [pytest.mark.slow]
    if is_private or ending != "stop":
        return [pytest.mark.middle]
    return []


MATRIX = [
    pytest.param(fault, ending, is_private, marks=choose_tier(fault, ending, is_private))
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


def make_own_loss_task(site, fault, has_metrics):
    """The log loss is written by hand, and leaves out unknown labels."""
    scores, guesses, labels = draw(site, fault)
    if (fault, site) == ("unlabelled-site", "west"):
        labels = torch.full_like(labels, torch.nan)

    def loss(model, batch):
        outputs, known = model(batch[0]), batch[1].isfinite()
        if fault == "broadcast":
            outputs = outputs[:, None]
        return (known * (torch.nn.functional.softplus(outputs) - batch[1].nan_to_num() * outputs)).mean()

    held_out = TensorDataset(torch.stack([scores, guesses], 1), labels)
    task = replace(make_task(site, fault), evaluation_loss=loss, test_data=lambda: held_out)
    return task if has_metrics else replace(task, metrics=None)


@pytest.mark.middle
@pytest.mark.parametrize(
    ("fault", "has_metrics", "is_private"),
    [
        *[(fault, False, is_private) for fault in ("none", "useless", "deciding-site") for is_private in (False, True)],
        *[
            ("unlabelled-site", has_metrics, is_private)
            for has_metrics in (False, True)
            for is_private in (False, True)
        ],
        ("broadcast", False, False),  # DP-SGD runs each example alone, which leaves nothing to broadcast
    ],
)
def test_any_loss_is_compared_with_a_constant(fault, has_metrics, is_private):
    tasks = {site: make_own_loss_task(site, fault, has_metrics) for site in SIZES}
    verdict = foedus.simulate(tasks, make_plan("last", fault, is_private=is_private)).verdict
    assert verdict.usable == (fault in ("none", "unlabelled-site")), verdict.result
    assert verdict.missing_sites == ("west",) * (fault == "unlabelled-site")
    assert "constant" not in verdict.unchecked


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
