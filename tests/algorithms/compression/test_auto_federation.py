"""Automatic compression between a real server and real sites, with scripted measurements of the links."""

import numpy as np
import pytest
from committee_federation import Consortium
from compressed_federation import count_traffic, hold, set_up, submit
from compressed_task import make, step
from foedus.server.flow_control.links import LinkMonitor
from foedus.server.notices import list_notices

pytestmark = pytest.mark.slow

SIZE = 300_000
INITIAL = make(size=SIZE).initial(0)
AUTO = {"name": "auto"}
SLOW, FAST = 1e5, 1e9


@pytest.fixture
async def group(tmp_path):
    async with Consortium(tmp_path) as group:
        yield group


@pytest.fixture
def rates(monkeypatch):
    """The bytes per second that the server has measured for each site, in both directions."""
    rates = {}
    monkeypatch.setattr(LinkMonitor, "list_throughputs", lambda _, site, __: [rates[site]] if site in rates else [])
    return rates


def list_changes(group, run):
    notices = list_notices(group.fed, group.fed.runs.find(run))
    return [(one.round, one.text.partition(":")[0]) for one in notices if one.code.startswith("compression_changed")]


def run_fedavg(count, rounds):
    model_D = INITIAL.trainable_D
    for _ in range(rounds):
        model_D = model_D + np.average([step(model_D, index) for index in range(count)], 0, range(1, count + 1))
    return model_D


def measure_error(model, count, rounds):
    expected_D = run_fedavg(count, rounds)
    return np.linalg.norm(model.trainable_D - expected_D) / np.linalg.norm(expected_D - INITIAL.trainable_D)


async def test_choices_survive_a_restart_and_end_with_the_congestion(group, rates):
    await set_up(group, 2, size=SIZE)
    rates.update(s0=SLOW, s1=FAST)
    gates = [hold(group, 0, round) for round in (2, 3)]
    run = await submit(group, 5, 2, INITIAL, compression=AUTO)
    await group.until((group.folder / "trains-0-2").exists)
    rates.clear()
    await group.server.aclose()
    await group.start_server()
    gates[0].unlink()
    await group.until((group.folder / "trains-0-3").exists)
    rates.update(s0=FAST, s1=FAST)
    gates[1].unlink()
    model = await group.finished(run)
    assert list_changes(group, run) == [
        (1, "uploads of s0 use int4"),
        (1, "downloads use int4"),
        (3, "downloads return to full precision"),
        (4, "uploads of s0 return to full precision"),
    ]
    (up, down), (other_up, _) = count_traffic(group, run), count_traffic(group, run, "s1")
    assert [round(8 * up[number] / SIZE) for number in range(1, 6)] == [4, 4, 4, 32, 32]
    assert [round(8 * down[number] / SIZE) for number in range(2, 6)] == [4, 32, 32, 32]
    assert set(other_up.values()) == {4 * SIZE}
    assert measure_error(model, 2, 5) < 0.02  # one 4-bit step has an error of about 0.15


async def test_masks_use_the_word_size_of_the_slowest_site(group, rates):
    await set_up(group, 3, size=SIZE)
    rates.update(s0=FAST, s1=FAST, s2=FAST)
    gates = [hold(group, 0, round) for round in (1, 2)]
    run = await submit(group, 3, 3, INITIAL, protection="masks", compression=AUTO | {"download": "none"})
    for number, (gate, rate) in enumerate(zip(gates, (2.1 * SIZE, FAST), strict=True), 1):
        await group.until((group.folder / f"trains-0-{number}").exists)
        rates["s2"] = rate
        gate.unlink()
    model = await group.finished(run)
    assert list_changes(group, run) == [
        (2, "masked uploads use 16-bit words"),
        (3, "masked uploads return to full precision"),
    ]
    assert count_traffic(group, run)[0] == {1: 4 * SIZE + 64, 2: 2 * SIZE + 64, 3: 4 * SIZE + 64}
    assert measure_error(model, 3, 3) < 0.005


async def test_masks_give_up_8_bits_if_they_leave_mostly_rounding_error(group, rates):
    await set_up(group, 6, size=SIZE)
    rates["s0"] = SLOW
    (initial := make(size=SIZE).initial(0)).trainable_D[0] = 20  # its update sets the range of the whole tensor
    run = await submit(group, 2, 6, initial, protection="masks", compression=AUTO | {"download": "none"})
    await group.finished(run)
    assert "later rounds use at least 16 bits" in group.notices(run)["secagg_rounding"].text
    assert count_traffic(group, run)[0] == {1: SIZE + 64, 2: 2 * SIZE + 64}


async def test_distributed_dp_keeps_its_words_and_its_noise_on_a_slow_link(group, rates):
    await set_up(group, 5, size=SIZE)
    keys = {"protection": "masks", "secure": {"clip_norm": 1.0, "noise": "skellam", "noise_multiplier": 1.0}}
    await group.finished(fixed := await submit(group, 1, 5, make(size=SIZE).initial(1), **keys))
    rates["s0"] = SLOW
    run = await submit(group, 2, 5, INITIAL, compression=AUTO, **keys)
    change_D = (await group.finished(run)).trainable_D - INITIAL.trainable_D
    assert set(count_traffic(group, run)[0].values()) == set(count_traffic(group, fixed)[0].values())
    assert list_changes(group, run) == [(1, "downloads use int4")]
    assert 0.96 < 5 * change_D.std() / 2**0.5 < 1.2  # the sites' noise allows for one colluder


@pytest.mark.parametrize(
    ("keys", "changes"),
    [
        ({"aggregator": {"name": "median", "f": 1}}, ["uploads of s0 use int8"]),
        ({"aggregator": {"name": "median", "f": 1}, "protection": "auto"}, []),
        ({"coordinator": "asynchronous", "buffer": {"size": 5}}, ["uploads of s0 use int4"]),
        (
            {"coordinator": "asynchronous", "buffer": {"size": 5}, "protection": "masks"},
            ["masked uploads use 8-bit words"],
        ),
        ({"algorithm": {"name": "fednova"}}, ["uploads of s0 use int8"]),
    ],
    ids=["robust", "committee", "asynchronous", "asynchronous-masks", "fednova"],
)
async def test_other_plans_reach_the_uncompressed_model(group, rates, keys, changes):
    await set_up(group, 5, size=SIZE)
    start = make(size=SIZE).initial(0)
    start.trainable_D[0] += 1e-6  # secure aggregation refuses to start twice from one model
    expected_D = (await group.finished(await submit(group, 2, 5, start, **keys))).trainable_D
    rates["s0"] = SLOW
    run = await submit(group, 2, 5, INITIAL, compression=AUTO, **keys)
    error_D = (await group.finished(run)).trainable_D - expected_D
    assert [text for _, text in list_changes(group, run)][: len(changes)] == changes
    assert any(text.startswith("downloads use") for _, text in list_changes(group, run))
    assert np.linalg.norm(error_D) < 0.25 * np.linalg.norm(expected_D - INITIAL.trainable_D)
