"""Sites that need rounds of five: every mode waits for the offline fifth site, but only if it can come."""

import pytest
from committee_federation import Consortium, make_plan
from committee_task import assert_close, follow, trimmed_mean
from foedus.protos.v1 import operations_pb2
from foedus.server.rounds import site_sizes
from loopback import typed
from opt_outs import format_open_policy

STRICT, FIVE = 'protections = ["masks", "committee"]\n', "smallest_cohort = 5\n"
MEAN = {"aggregator": {"name": "mean", "f": None, "weighting": "uniform"}}
BUFFER = {"coordinator": "asynchronous", "buffer": {"size": 5}}
MODES = {
    "masks": (STRICT, {"protection": "masks", **MEAN}),
    "committee": (STRICT, {}),
    "plain": (FIVE, {"protection": "none", **MEAN}),
    "homomorphic": (FIVE + 'protections = ["homomorphic"]\n', {"protection": "homomorphic", **MEAN}),
    "asynchronous": (FIVE, {"protection": "none", **MEAN, **BUFFER}),
}


def mean(updates_ND, _f):
    return updates_ND.mean(0)


def plan_for(mode, **changes):
    return make_plan(evaluation={"every": 0}, **MODES[mode][1] | changes)


def set_policy(home, policy):
    tasks = home.policy.read_text().partition("\n[tasks.")[2]
    home.policy.write_text(format_open_policy(policy, f"[tasks.{tasks}"))


async def set_up(made, policies, started):
    await made.enrol(len(policies))
    for home, policy in zip(made.homes.values(), policies, strict=True):
        set_policy(home, policy)
    made.sign(lists_submitter=True)
    await made.start(range(started))


@pytest.fixture
async def made(tmp_path):
    async with Consortium(tmp_path) as consortium:
        yield consortium


@pytest.fixture
def from_refusals(monkeypatch):
    """Make the server learn the sizes from refusals, as it does if a policy is tightened during a run."""
    monkeypatch.setattr(site_sizes, "list_reviews", lambda *_: {})


@pytest.mark.parametrize(
    "mode", [mode if mode == "masks" else pytest.param(mode, marks=pytest.mark.slow) for mode in MODES]
)
async def test_no_attempt_opens_until_the_fifth_site_is_back(made, mode):
    if mode == "homomorphic":
        pytest.importorskip("tenseal")
    await set_up(made, [MODES[mode][0]] * 5, started=4)
    run = await made.submit(plan_for(mode))
    assert "missing: s4 (not connected)" in await made.waits(run, "s0, s1, s2, s3 (its limits need 5 sites)")
    assert made.fed.rounds.last(run) is None
    await made.start([4])
    rule = trimmed_mean if mode == "committee" else mean
    assert_close((await made.finished(run)).trainable_D, follow(rule, 1, range(5), (1,)))
    assert made.trained(run) == [[1]] * 5


@pytest.mark.slow
@pytest.mark.usefixtures("from_refusals")
@pytest.mark.parametrize("mode", MODES)
async def test_size_from_a_refusal_survives_a_restart(made, mode):
    if mode == "homomorphic":
        pytest.importorskip("tenseal")
    await set_up(made, [MODES[mode][0]] * 5, started=4)
    run = await made.submit(plan_for(mode))
    await made.waits(run, "waiting for 5 sites")
    await made.server.aclose()
    await made.start_server()
    await made.waits(run, "4 connected")
    assert made.fed.rounds.last(run).attempt == 1
    await made.start([4])
    rule = trimmed_mean if mode == "committee" else mean
    assert_close((await made.finished(run)).trainable_D, follow(rule, 1, range(5), (1,)))


@pytest.mark.slow
async def test_gossip_run_waits(made):
    await set_up(made, [FIVE + 'peers = { "*" = "any" }\n'] * 5, started=4)
    run = await made.submit(plan_for("plain", aggregator={"name": "mean", "f": None}, coordinator="gossip", gossip={}))
    await made.waits(run, "its limits need 5 sites")
    await made.start([4])
    assert (await made.local.ended(run)).state == "finished"
    assert made.trained(run) == [[1]] * 5


@pytest.mark.slow
async def test_site_without_limits_does_not_train_while_the_others_wait(made):
    await set_up(made, ["", *[FIVE] * 4], started=4)
    run = await made.submit(plan_for("plain"))
    await made.waits(run, "waiting for 5 sites")
    assert made.trained(run) == [[]] * 5


@pytest.mark.slow
async def test_run_with_a_quorum_goes_on_without_the_site(made):
    await set_up(made, [FIVE, *[""] * 4], started=4)
    run = await made.submit(plan_for("plain", cohort={"quorum": 3}))
    assert_close((await made.finished(run)).trainable_D, follow(mean, 1, range(1, 4), (1,)))
    assert "s0 (missed 1 round: its limits need 5 sites)" in made.notices(run)["sites_missing"].text


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["masks", "plain"])
async def test_run_fails_once_the_size_is_out_of_reach(made, mode):
    await set_up(made, [MODES[mode][0]] * 5, started=4)
    run = await made.submit(plan_for(mode))
    await made.waits(run, "waiting for 5 sites")
    await typed(made.local.operator().AmendRun(operations_pb2.AmendRunRequest(run=run, remove_sites=["s4"])))
    shown = await made.local.ended(run)
    assert shown.state == "failed"
    assert ("smallest_cohort is 5" if mode == "plain" else "this site expects 5") in shown.reason


@pytest.mark.slow
async def test_limit_that_a_site_sets_during_the_run_and_no_round_can_meet(made):
    await set_up(made, [""] * 3, started=3)
    hold = made.hold(0)
    run = await made.submit(plan_for("plain", rounds=2, cohort={"minimum": 3}))
    await made.until(lambda: made.trained(run)[1] == [1])
    set_policy(made.homes["s1"], FIVE)
    hold.unlink()
    shown = await made.local.ended(run)
    assert shown.state == "failed"
    assert "smallest_cohort is 5" in shown.reason
