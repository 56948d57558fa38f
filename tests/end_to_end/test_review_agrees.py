"""Over pairs of policies and plans, a run that the review accepts is never refused later, and any other is free."""

import logging
from types import SimpleNamespace

import foedus
import pytest
from opt_outs import OPEN_POLICY, PLAIN
from reviewed_sites import README_PLAN, approve, list_charges, list_homes, make_task, settle, write_policy

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]

SECURE = {"protections": ["masks", "committee"]}
BUDGET = {"max_epsilon": 8.0}
POLICIES = {  # the policy's keys, the task's, and the dataset's
    "open": ({}, {}, None),
    "secure": (SECURE, {}, None),
    "budget": ({}, {}, BUDGET),
    "reference": (SECURE | {"approve_studies": True}, {}, BUDGET | {"unit": "person"}),
    "competitors": ({"protections": ["masks"], "secure": {"colluding_all_but": 3}}, {}, None),
    "masked task": ({}, {"protections": ["masks", "committee"]}, BUDGET),
    "four stated": ({"secure": {"min_sites": 4, "min_survivors": 4}}, {}, None),
    "five stated": ({"secure": {"min_sites": 5}}, {}, BUDGET),
    "few rounds": ({"max_rounds": 2, "smallest_cohort": 5}, {}, None),
    "shared split": ({}, {}, BUDGET | {"split": "shared", "max_epsilon_per_round": 5.0}),
}
STEPS = PLAIN | {"rounds": 2, "training": {"steps": 1, "batch_size": 1000}}
DP_SGD = {"privacy": {"unit": "example", "target_epsilon": 6.0}}
PLANS = {
    "plain": STEPS,
    "masks": STEPS | {"protection": "masks"},
    "krum": STEPS | {"protection": "auto", "aggregator": {"name": "krum", "f": 1}},
    "trimmed mean": STEPS | {"protection": "auto", "aggregator": {"name": "trimmed-mean", "f": 1}},
    "private": STEPS | DP_SGD,
    "little noise": STEPS | {"privacy": {"unit": "example", "noise_multiplier": 0.7}, "protection": "masks"},
    "masked metrics": STEPS | DP_SGD | {"protection": "masks", "evaluation": {"protection": "masks"}},
    "asynchronous": STEPS | {"protection": "masks", "coordinator": "asynchronous", "buffer": {"size": 4}},
    "readme": README_PLAN | {"rounds": 3},
    "evaluation only": {"rounds": 0},
}
# Where the typical user must not be refused.
MUST_RUN = {("reference", "readme"), ("budget", "private"), ("secure", "readme")}


WITH_FIVE = ("secure", "reference", "competitors", "masked task", "five stated", "few rounds")  # the size matters
COHORT = SimpleNamespace(seed=0)  # selects the patients that the sites load


@pytest.fixture(scope="module")
def federation(request, tmp_path_factory):
    def make(number):
        def load():
            return make_task(1000 * (number + 1) + COHORT.seed, 48 + 6 * number)

        return make_task(train_data=lambda: load().train_data(), test_data=lambda: load().test_data())

    tasks, folder = {f"s{number}": make(number) for number in range(request.param)}, tmp_path_factory.mktemp("pairs")
    with foedus.local_federation(tasks, policy=OPEN_POLICY, folder=folder / "federation") as federation:
        yield federation


@pytest.mark.parametrize(
    ("federation", "policy"),
    [*((4, one) for one in POLICIES), *((5, one) for one in WITH_FIVE)],
    indirect=["federation"],
)
def test_review_and_run_agree(federation, policy, caplog):
    caplog.set_level(logging.INFO, "foedus")
    client, homes = federation.client, list_homes(federation)
    keys, task, limits = POLICIES[policy]
    for number, (name, plan) in enumerate(PLANS.items()):
        # Each pair has patients, and so a budget, and a model of its own.
        dataset, seed = f"{policy} {name}".replace(" ", "-"), 100 * list(POLICIES).index(policy) + number
        COHORT.seed = seed
        for home in homes.values():
            write_policy(home, keys | {"datasets": {dataset: limits or {}}}, dataset=dataset, **task)
        caplog.clear()
        if (name, len(homes)) == ("krum", 4):  # the run would wait for a fifth site
            continue
        draft = client.review(plan | {"seed": seed}, make_task())
        run = client.submit(plan | {"seed": seed}, make_task())
        for home in homes.values() if keys.get("approve_studies") else ():
            conflicts = approve(home, run.id).conflicts
            assert bool(conflicts) == (draft.state == "refused") or name == "little noise", (name, conflicts)
        run = settle(client, run)
        if run.state == "finished":
            refusals = [
                line for line in caplog.text.splitlines() if "refused" in line and "unequal-weights" not in line
            ]
            assert not refusals, name
            assert draft.state != "refused", name
            assert run.curve("loss") or any(one.code == "evaluation_declined" for one in run.notices), name
        else:
            assert (run.rounds, (policy, name) in MUST_RUN) == ((), False), (name, run.reason)
            assert not any(list_charges(home, run.id) for home in homes.values()), name
            # Only the records show what a noise multiplier costs, and what a single round does.
            is_unknown = any(one.code == "cost_unknown" for one in draft.notices)
            assert draft.state == "refused" or is_unknown or policy == "shared split", (name, run.reason)
