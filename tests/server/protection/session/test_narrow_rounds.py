"""Real servers and sites that agree on ranges, against FedAvg in NumPy."""

import numpy as np
import pytest
from committee_federation import Consortium
from compressed_federation import enrol, hold
from compressed_task import make, step
from foedus.core.configuration import validate
from foedus.plan import Plan
from foedus.protos.messages import Phase, Work
from foedus.protos.v1 import operations_pb2
from foedus.server.progress import describe_progress
from opt_outs import set_policy
from plain_runs import plain_keys
from stub_calls import amend

pytestmark = pytest.mark.slow

SIZE = 100_000
INITIAL_D = make(size=SIZE).initial(0).trainable_D


@pytest.fixture
async def group(tmp_path):
    async with Consortium(tmp_path) as group:
        yield group


async def set_up(group, count, policy=""):
    await enrol(group, count, size=SIZE)
    if policy:
        for home in group.homes.values():
            set_policy(home, {"protections": ["masks"]}, policy)
    group.sign()
    await group.start(range(count))


async def submit(group, rounds, sites, **keys):
    values = {"name": "toy", "task": "toy", "rounds": rounds, "training": {"steps": 1}, "protection": "auto"}
    values |= {"cohort": {"minimum": sites}, "evaluation": {"every": 0}}
    return await group.local.submit(validate(Plan, plain_keys(values | keys), "a test"), make(size=SIZE).initial(0))


async def until_ready(group, run, count, round=1):
    work = Work(run, round, Phase.TRAIN)
    await group.until(lambda: (session := group.fed.secagg.find(work)) and len(session.trained) == count)


async def find_error(group, run, rounds, sites):
    """Return the final model's distance from that of FedAvg, relative to the change since the start."""
    model_D = INITIAL_D
    for _ in range(rounds):
        model_D = model_D + np.average([step(model_D, i) for i in sites], 0, [i + 1 for i in sites]).astype("float32")
    found_D = (await group.finished(run)).trainable_D
    return np.linalg.norm(found_D - model_D) / np.linalg.norm(model_D - INITIAL_D)


def list_uploads(group, run):
    group.fed.activity.flush()
    return {row[0] for row in group.fed.runs.store.query("SELECT upload_bytes FROM traffic WHERE run = ?", run)} - {0}


def list_warnings(group, run):
    return [notice.code for notice in group.fed.runs.list_notices(run) if notice.code.startswith("secagg")]


@pytest.mark.sample
async def test_default_masks_upload_as_many_bytes_as_plain_rounds_from_the_first_on(group):
    await set_up(group, 3)
    run = await submit(group, 2, 3)
    assert await find_error(group, run, 2, range(3)) < 1e-5
    assert list_uploads(group, run) == {4 * SIZE + 64}
    assert list_warnings(group, run) == []


@pytest.mark.sample
async def test_int8_uploads_a_quarter_and_keeps_residuals_until_the_run_ends(group):
    await set_up(group, 3)
    gate = hold(group, 0, 4)
    run = await submit(group, 4, 3, compression={"name": "int8"})
    await until_ready(group, run, 2, round=4)
    assert sorted(path.stem for path in (group.homes["s1"].residuals / run).iterdir()) == ["2", "3"]
    gate.unlink()
    assert await find_error(group, run, 4, range(3)) < 0.1
    assert list_uploads(group, run) == {SIZE + 64}
    await group.until(lambda: not (group.homes["s1"].residuals / run).exists())


@pytest.mark.parametrize("consents", [False, True])
async def test_a_strict_site_keeps_a_residual_only_with_consent(group, consents):
    await set_up(group, 5, f"[secure]\nexample_weights = true\nerror_feedback = {str(consents).lower()}\n")
    gate = hold(group, 0, 2)
    run = await submit(group, 2, 5, compression={"name": "bf16"})
    await until_ready(group, run, 4, round=2)
    assert group.homes["s1"].residuals.exists() == consents
    gate.unlink()
    assert await find_error(group, run, 2, range(5)) < 0.003
    assert list_uploads(group, run) == {2 * SIZE + 64}
    assert list_warnings(group, run) == []


async def test_a_site_that_drops_out_in_training_does_not_widen_the_words(group):
    await set_up(group, 4)
    hold(group, 3, 1)
    run = await submit(group, 1, 4, cohort={"minimum": 4, "quorum": 3})
    await until_ready(group, run, 3)
    await group.stop(3)
    group.skip(1000, run)
    assert await find_error(group, run, 1, range(3)) < 1e-5
    assert list_uploads(group, run) == {4 * SIZE + 64}


async def test_ready_sites_outlast_a_restart_of_the_server_and_of_a_site(group):
    await set_up(group, 3)
    gate = hold(group, 2, 2)
    run = await submit(group, 2, 3, compression={"name": "bf16"})
    await until_ready(group, run, 2, round=2)
    await group.server.aclose()
    await group.stop(0)
    await group.start_server()
    await group.start([0])
    gate.unlink()
    assert await find_error(group, run, 2, range(3)) < 0.003
    assert group.fed.rounds.last(run).attempt == 1


async def test_a_round_waits_for_a_ready_site_that_is_offline_at_the_vote(group):
    await set_up(group, 3)
    gate = hold(group, 2, 1)
    run = await submit(group, 1, 3)
    await until_ready(group, run, 2)
    await group.stop(0)
    gate.unlink()
    await group.until(lambda: group.fed.secagg.current(Work(run, 1, Phase.TRAIN)).waiting == {"s0"})
    await group.start([0])
    assert await find_error(group, run, 1, range(3)) < 1e-5
    assert list_uploads(group, run) == {4 * SIZE + 64}


async def test_a_round_goes_on_in_wide_words_without_a_site_that_misses_the_vote(group):
    await set_up(group, 4)
    gate = hold(group, 2, 1)
    run = await submit(group, 1, 4, cohort={"minimum": 4, "quorum": 3})
    await until_ready(group, run, 3)
    await group.stop(3)
    gate.unlink()
    await group.until(lambda: group.fed.secagg.current(Work(run, 1, Phase.TRAIN)).waiting == {"s3"})
    group.skip(1000, run)
    assert await find_error(group, run, 1, range(3)) < 1e-5
    assert list_uploads(group, run) == {8 * SIZE + 64}


async def test_asynchronous_rounds_use_narrow_words(group):
    await set_up(group, 3)
    run = await submit(group, 3, 3, coordinator="asynchronous", buffer={"size": 3}, compression={"name": "bf16"})
    assert await find_error(group, run, 3, range(3)) < 0.003
    assert list_uploads(group, run) == {2 * SIZE + 64}


def list_awaited(group, run):
    progress = describe_progress(group.fed, group.fed.runs.find(run), details=None)
    return [site.site for site in progress.sites if site.awaited]


async def test_only_the_missing_site_is_shown_as_awaited_and_ready_sites_outlast_the_deadline(group):
    await set_up(group, 3)
    gate = hold(group, 2, 1)
    run = await submit(group, 1, 3)
    await until_ready(group, run, 2)
    assert list_awaited(group, run) == ["s2"]
    await group.stop(2)
    group.skip(1000, run)
    await group.until(lambda: run in group.fed.backing_off)
    assert list_awaited(group, run) == ["s2"]
    gate.unlink()
    await group.start([2])
    assert await find_error(group, run, 1, range(3)) < 1e-5
    assert group.fed.rounds.last(run).attempt == 1
    assert list_uploads(group, run) == {4 * SIZE + 64}


async def test_a_failed_run_resumes_with_the_training_of_the_ready_sites(group):
    await set_up(group, 3)
    gate = hold(group, 2, 1)
    run = await submit(group, 1, 3, max_failed_rounds=0)
    await until_ready(group, run, 2)
    group.skip(1000, run)
    assert (await group.local.ended(run)).state == "failed"
    for path in (gate, *group.folder.glob("trains-*")):
        path.unlink()
    await group.local.operator().ChangeRun(operations_pb2.ChangeRunRequest(run=run, action="resume"))
    assert await find_error(group, run, 1, range(3)) < 1e-5
    assert {path.name for path in group.folder.glob("trains-*")} <= {"trains-2-1"}


async def test_a_removed_ready_site_does_not_take_the_place_of_one_that_still_trains(group):
    await set_up(group, 5)
    gates = [hold(group, index, 1) for index in (3, 4)]
    run = await submit(group, 1, 5, cohort={"minimum": 5, "quorum": 4})
    await until_ready(group, run, 3)
    await amend(group.local.operator(), run, remove_sites=["s0"])
    gates[0].unlink()
    await until_ready(group, run, 4)
    collection = group.fed.collector.find(Work(run, 1, Phase.TRAIN))
    assert collection.ends == float("inf"), "the stragglers' time starts only with a quorum that can vote"
    gates[1].unlink()
    assert await find_error(group, run, 1, range(1, 5)) < 1e-5
    assert group.fed.rounds.last(run).attempt == 1


async def test_over_selection_ends_the_training_without_the_slowest_site(group):
    await set_up(group, 7)
    hold(group, 6, 1)
    run = await submit(group, 1, 5, cohort={"minimum": 6, "count": 6, "quorum": 5, "over_selection": 1.15})
    assert await find_error(group, run, 1, range(6)) < 1e-5
    assert list_uploads(group, run) == {4 * SIZE + 64}
