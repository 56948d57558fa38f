"""In every kind of round, a site's state holds exactly the updates that are in the model."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
import stateful_task
from foedus.client_sdk.storage.state_store import StateStore
from foedus.protos.messages import Phase, Work
from foedus.protos.v1 import operations_pb2
from loopback import plan
from restored_server import RestoreTrial
from stateful_task import list_kept, list_marked, to_rounds
from stub_calls import extend

SOURCE = Path(stateful_task.__file__).read_text()
KRUM = {"name": "multi-krum", "f": 1}
BUFFERED = {"coordinator": "asynchronous", "buffer": {"size": 3}}


@pytest.fixture
async def trial(tmp_path, monkeypatch):
    async with RestoreTrial(tmp_path, monkeypatch) as trial:
        yield trial


async def connect(trial, count, first=None, **options):
    """Connect ``count`` sites. ``first`` has further options for the task of site 0."""
    for index in range(count):
        arguments = options | (first or {} if index == 0 else {}) | {"folder": str(trial.folder)}
        source = f"{SOURCE}\ntoy = make({index}, **{arguments!r})\n"
        trial.homes.append(await trial.add_site(f"site-{index}", source=source))
    trial.sign()
    await trial.connect()


async def submit(trial, rounds=4, **changes):
    cohort = {"minimum": len(trial.homes), "deadline_seconds": 60, **changes.pop("cohort", {})}
    wanted = plan(rounds=rounds, cohort=cohort, evaluation={"every": 0}, **changes)
    return await trial.local.submit(wanted, stateful_task.make().initial(0))


async def check(trial, run):
    """Compare each site's state with the final model, and return the rounds that were counted for each site."""
    model_D = await trial.finished_model(run)
    marked = [list_marked(model_D, index) for index in range(len(trial.homes))]
    for index, (home, cells) in enumerate(zip(trial.homes, marked, strict=True)):
        store = StateStore(home.state)
        if cells:
            await trial.until((store.folder / run / "ended").exists)
            assert list_kept(store.open_counted(run)) == cells, f"site {index}"
        else:
            assert store.list_runs() == []
    return [to_rounds(cells) for cells in marked]


@pytest.mark.slow
@pytest.mark.parametrize("protection", ["none", "committee"])
async def test_an_excluded_update_leaves_the_state_unchanged(trial, protection):
    await connect(trial, 5, {"huge_in": (2, 4)})
    counted = await check(trial, await submit(trial, aggregator=KRUM, protection=protection))
    assert not {2, 4} & set(counted[0])
    assert all(sum(number in rounds for rounds in counted) >= 2 for number in (1, 2, 3, 4))


@pytest.mark.slow
@pytest.mark.parametrize("protection", ["none", "masks"])
async def test_partial_participation_and_extension(trial, protection):
    await connect(trial, 5)
    run = await submit(trial, protection=protection, cohort={"count": 3, "minimum": 3})
    assert sum(map(len, await check(trial, run))) == 12
    await extend(trial.local.operator(), run, 2)
    await trial.finished_model(run)
    last = trial.fed.participations.map_counted_rounds(run)
    await trial.until(
        lambda: all(StateStore(trial.folder / site / "state").find_counted_round(run) == last[site] for site in last)
    )
    assert sum(map(len, await check(trial, run))) == 18


@pytest.mark.slow
@pytest.mark.parametrize("protection", ["none", "masks", "committee"])
async def test_asynchronous_runs(trial, protection):
    await connect(trial, 7 if protection == "committee" else 5)
    rule = {"aggregator": KRUM, "buffer": {"size": 5}} if protection == "committee" else {}
    counted = await check(trial, await submit(trial, 6, protection=protection, **BUFFERED | rule))
    assert sum(map(len, counted)) >= 12


@pytest.mark.slow
async def test_a_kept_late_update_counts_only_if_it_was_trained_from_the_counted_state(trial):
    """Site 0 is one round behind in rounds 2 and 3. It trains round 3 before its update of round 2 is counted."""
    await connect(trial, 3)
    gates = {name: trial.folder / f"hold-site-{name}" for name in ("0-2", "0-3", "0-4", "1-1", "1-3", "1-4")}
    for gate in gates.values():
        gate.touch()
    cohort = {"minimum": 2, "count": 2, "over_selection": 0.5, "late": "keep"}
    run = await submit(trial, cohort=cohort, compression={"name": "bf16"})
    await trial.until(lambda: trial.fed.rounds.find(run, 2))  # site 1 is held, so site 0 is on time in round 1
    gates["1-1"].unlink()
    for number in (2, 3):
        await trial.until(lambda number=number: trial.fed.rounds.find(run, number + 1))
        gates[f"0-{number}"].unlink()
        work = Work(run, number, Phase.TRAIN)
        await trial.until(lambda work=work: trial.fed.participations.find(work, "site-0").verdict == "late")
        gates[f"1-{number + 1}"].unlink()
    assert 2 in (counted := (await check(trial, run))[0])
    assert 3 not in counted


@pytest.mark.slow
async def test_a_failed_run_is_resumed_with_its_state(trial):
    await connect(trial, 3)
    policy = trial.homes[0].policy
    policy.write_text("max_rounds = 2\n" + (before := policy.read_text()))
    run = await submit(trial, cohort={"quorum": 3})
    assert (await trial.ended(run)).state == "failed"
    policy.write_text(before)
    await trial.local.operator().ChangeRun(operations_pb2.ChangeRunRequest(run=run, action="resume"))
    assert await check(trial, run) == [[1, 2, 3, 4]] * 3


@pytest.mark.slow
@pytest.mark.parametrize(("protection", "rounds"), [("none", [1, 2, 3, 4]), ("masks", [1, 4, 5, 6])])
async def test_a_server_that_is_restored_by_one_round_continues(trial, protection, rounds):
    await connect(trial, 3)
    trial.after("opening round 2", trial.backup)
    run = await submit(trial, protection=protection)
    await trial.lose(run, "closing round 3")
    await trial.restore()
    assert await check(trial, run) == [rounds] * 3


@pytest.mark.slow
@pytest.mark.parametrize("exact", [True, False])
async def test_an_older_backup_is_reported_as_lost_state(trial, exact, caplog):
    await connect(trial, 3, exact=exact)
    trial.after("opening round 2", trial.backup)
    run = await submit(trial, 6)
    await trial.lose(run, "closing round 5")
    await trial.restore()
    shown = await trial.ended(run)
    if exact:
        assert shown.state == "failed"
        assert all(text in shown.reason for text in ("SiteStateLost", "restored from a backup", "start a new run"))
    else:
        assert shown.state == "finished"
        assert "site_state_lost" in caplog.text


@pytest.mark.slow
async def test_a_site_without_its_state_refuses_and_the_others_continue(trial):
    await connect(trial, 3)
    trial.after("committing round 2", lambda: shutil.rmtree(trial.homes[0].state))
    run = await submit(trial, cohort={"quorum": 2})
    model_D = await trial.finished_model(run)
    assert [to_rounds(list_marked(model_D, index)) for index in (0, 1)] == [[1, 2], [1, 2, 3, 4]]
    assert trial.fed.refusals["site-0"].code == "SiteStateLost"
