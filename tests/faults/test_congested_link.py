"""Automatic compression follows a throttled link between real processes, and reports what it chose."""

import sys
import time

import compressed_task
import numpy as np
import pytest
from foedus.plan import Compression, Evaluation
from scraping import scrape

pytestmark = [pytest.mark.faults, pytest.mark.slow]

SIZE, ROUNDS, SLOW_ROUNDS = 300_000, 9, (2, 3)
# The throttle bounds the throughput from above. Without it, even a busy machine moves 1.2 MB within 4 s.
SLOW_BYTES_PER_SECOND, COMPRESSION = 100_000, Compression(name="auto", parameters={"transfer_seconds": 4})


@pytest.fixture
def trial(new_trial):
    """Use the real clock. The usual one slows down on a busy machine, so links would seem faster than they are."""
    trial = new_trial(start=False)
    trial.fed.start_server([sys.executable, "-m", "foedus"])
    return trial


def wait_for_heartbeat(trial, site):
    """A heartbeat reports only the latest download, so on a fast machine several rounds would give one measurement."""
    now, gauge = time.time(), "foedus_site_last_seen_timestamp_seconds"
    trial.until(lambda: scrape(trial.fed.web_port, gauge)[site] > now, f"{site} sends a heartbeat")


@pytest.mark.parametrize("protection", ["none", "masks"])
def test_transfers_shrink_while_a_link_is_slow_and_then_return_to_full_precision(trial, proxy, protection):
    for index, site in enumerate("abc"):
        home = trial.fed.add_site(site, compressed_task.ENTRY, {"index": index, "size": SIZE, "gates": str(trial.toy)})
        if site == "a":
            home.config.write_text(home.config.read_text().replace(f":{trial.fed.port}", f":{proxy.port}"))
    trial.start("a", "b", "c")
    trial.fed.sign_roster()
    for number in range(1, ROUNDS + 1):
        (trial.toy / f"hold-0-{number}").touch()
    initial = compressed_task.make(size=SIZE).initial(0)
    plan = trial.plan(ROUNDS, 3, protection=protection, compression=COMPRESSION, evaluation=Evaluation(every=0))
    run, counts = trial.fed.submit(plan, initial), []
    for number in range(1, ROUNDS + 1):
        trial.until((trial.toy / f"trains-0-{number}").exists, f"a trains in round {number}")
        wait_for_heartbeat(trial, "a")
        counts.append((proxy.num_up, proxy.num_down))
        proxy.bytes_per_second = SLOW_BYTES_PER_SECOND if number in SLOW_ROUNDS else None
        (trial.toy / f"hold-0-{number}").unlink()
    notices = [notice.text for notice in trial.finished(run).notices if notice.code.startswith("compression_changed")]
    whole = np.diff(counts, axis=0) > 4 * SIZE  # by round: the upload, and the download of the resulting model
    assert whole[[0, 1, -1]].all()
    assert (np.diff(counts, axis=0)[2] < 1.2 * SIZE).all()
    assert any("the slowest link, of a, carries 0." in text for text in notices)
    assert sum("return to full precision" in text for text in notices) == 2
    assert not any(event in trial.fed.log("a") for event in ("site_state_lost", "patch_failed"))
    expected_D = initial.trainable_D
    for _ in range(ROUNDS):
        expected_D = expected_D + np.average([compressed_task.step(expected_D, i) for i in range(3)], 0, [1, 2, 3])
    assert np.linalg.norm(trial.model(run) - expected_D) < 0.05 * np.linalg.norm(expected_D - initial.trainable_D)
