"""Each fault that the verdict claims to find, under each way to end a simulated run, with and without DP."""

import foedus
import pytest
import torch
from foedus.simulations.inprocess.executors import TaskExecutor
from planted_faults import CHECKS, FAULTS, SIZES, check_verdict, make_plan, make_tasks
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


def make_scaled_task(site):
    """West has another unit in the first column."""
    values = torch.randn(700, 2, generator=torch.Generator().manual_seed(SIZES[site]))
    features, labels = values.mul(0.4).exp() * torch.tensor([88.0 if site == "west" else 1.0, 1.0]), values.sum(1) > 0
    return foedus.TorchTask(
        name="planted",
        model=lambda: torch.nn.Sequential(foedus.Standardize(2), torch.nn.Linear(2, 2)),
        loss=lambda model, batch: torch.nn.functional.cross_entropy(model(batch[0]), batch[1]),
        metrics=foedus.PooledMetrics("multiclass", 2),
        train_data=lambda: TensorDataset(features[:640], labels[:640].long()),
        test_data=lambda: TensorDataset(features[640:], labels[640:].long()),
    )


@pytest.mark.middle
@pytest.mark.parametrize(("ending", "is_private"), [cell for cell in CELLS if cell[0] != "budget"])
def test_a_site_with_another_unit_comes_first(monkeypatch, ending, is_private):
    if ending == "stop":
        stop_after(monkeypatch, 3)
    plan = make_plan(ending, "none", is_private=is_private)
    verdict = foedus.simulate({site: make_scaled_task(site) for site in SIZES}, plan).verdict
    assert verdict.mismatched_sites == ("west",)
    assert verdict.result.startswith("At west")
    assert verdict.label != "improved"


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
