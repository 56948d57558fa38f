"""The verdict of a real server, on a sample of the faults, endings, protections and coordinators."""

import foedus
import pytest
import torch
from opt_outs import OPEN_POLICY
from planted_faults import CHECKS, SIZES, check_verdict, make_plan, make_tasks
from reviewed_sites import settle, until
from torch.utils.data import TensorDataset

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

MEAN = {"aggregator": {"name": "mean"}}
MODES = {
    "plain": {},
    "committee": {"protection": "committee"},
    "masks": MEAN | {"protection": "masks"},
    "masked-metrics": MEAN | {"protection": "masks", "evaluation": {"protection": "masks", "metrics": ["auc", "ece"]}},
    "asynchronous": MEAN | {"coordinator": "asynchronous", "buffer": {"size": 4}},
    "gossip": MEAN | {"coordinator": "gossip"},
}


def run_until(client, plan, task, ending):
    if ending in ("stop", "removal"):
        plan |= {"rounds": 30 if ending == "removal" else 500}
    run = client.submit(plan, task).id
    if ending in ("stop", "removal"):
        until(lambda: client.status(run).round >= 4)
        client.pause(run)
    if ending == "stop":
        client.stop(run)
    elif ending == "removal":
        client.amend(run, remove_sites=["east"])
        client.resume(run)
    elif ending == "extension":
        settle(client, run)
        client.extend(run, 2)
    return settle(client, run)


@pytest.mark.parametrize(
    ("mode", "ending", "is_private", "fault", "may_lack"),
    [
        ("committee", "schedule", False, "miscalibrated", ()),
        ("committee", "last", True, "miscalibrated-site", ()),
        ("committee", "target", True, "missed-class", ()),
        ("plain", "stop", False, "deciding-site", ()),
        ("plain", "stop", True, "miscalibrated", CHECKS),
        ("plain", "budget", False, "failing-site", ()),
        ("plain", "removal", False, "miscalibrated-site", ()),
        ("masks", "extension", False, "missed-class", ()),
        ("masked-metrics", "schedule", False, "miscalibrated", ()),
        ("masked-metrics", "last", False, "failing-site", ("sites",)),
        ("asynchronous", "target", False, "miscalibrated-site", ()),
        ("asynchronous", "stop", False, "miscalibrated", ()),
        ("asynchronous", "last", True, "miscalibrated-site", ()),
        ("gossip", "target", False, "miscalibrated", CHECKS),
        ("gossip", "last", True, "miscalibrated", ()),
    ],
)
def test_a_fault_is_named_or_its_check_is_reported_as_impossible(tmp_path, mode, ending, is_private, fault, may_lack):
    tasks, plan = make_tasks(fault), make_plan(ending, fault, is_private=is_private) | MODES[mode]
    policy = {"evaluation_counts": "any"}
    if is_private:
        policy = {"max_epsilon": 8.0}
    policy["peers"] = {"*": "any"}
    with foedus.local_federation(tasks, policy=OPEN_POLICY | policy, folder=tmp_path / "federation") as federation:
        run = run_until(federation.client, plan, tasks["north"], ending)
    assert run.state == ("stopped" if ending == "stop" else "finished"), run.reason
    if ending in ("schedule", "target", "budget", "stop"):
        assert run.round < run.plan["rounds"]
    check_verdict(run.verdict, fault, may_lack)
    if is_private:
        assert all(run.privacy_by_site[site].held_out_epsilon <= 8 for site in SIZES)


def make_scan_task(size):
    """Each scan has a bright square at a random place."""
    torch.manual_seed(size)
    labels = torch.zeros(2 * size, 80, 80, dtype=torch.long)
    for label, (x, y) in zip(labels, torch.randint(40, (2 * size, 2)), strict=True):
        label[x : x + 40, y : y + 40] = 1
    images = 2.0 * labels[:, None] - 1 + 0.3 * torch.randn(2 * size, 1, 80, 80)
    return foedus.TorchTask(
        name="scans",
        model=lambda: torch.nn.Conv2d(1, 2, 1),
        loss=lambda model, batch: torch.nn.functional.cross_entropy(model(batch[0]), batch[1]),
        metrics=foedus.PooledMetrics("segmentation", 2),
        train_data=lambda: TensorDataset(images[:size], labels[:size]),
        test_data=lambda: TensorDataset(images[size:], labels[size:]),
    )


@pytest.mark.parametrize(("policy", "label"), [({}, "improved"), ({"evaluation_counts": "protected"}, "cannot tell")])
def test_a_segmentation_without_dp_is_compared_with_a_fixed_mask(policy, label):
    """The sites require secure aggregation, and have only agreed to a study without DP."""
    tasks = {f"site-{size}": make_scan_task(size) for size in (12, 16, 20, 30)}
    plan = {"name": "scans", "task": "scans", "rounds": 3, "privacy": "none"}
    plan["training"] = {"steps": 5, "learning_rate": 1.0, "optimizer": "sgd"}
    with foedus.local_federation(tasks, policy=policy | {"max_epsilon": "none"}) as federation:
        run = settle(federation.client, federation.client.submit(plan, tasks["site-12"]).id)
    assert (run.state, run.verdict.label) == ("finished", label), run.verdict.result
    assert ("better than a fixed mask" in run.verdict.result) == (label == "improved")
