"""The verdict of a real server, on a sample of the faults, endings, protections and coordinators."""

import foedus
import pytest
from opt_outs import OPEN_POLICY
from planted_faults import CHECKS, SIZES, check_verdict, make_plan, make_tasks
from reviewed_sites import settle, until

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
