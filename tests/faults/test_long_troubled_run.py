"""A long masked run finishes despite task errors, crashes, hangs and outages, and leaks nothing."""

import random
import time

import numpy as np
import psutil
import pytest
from foedus.plan import Cohort
from troubled_sites import SITES, TRAIN, add, mean_update, submit, troubled_pids

pytestmark = [pytest.mark.faults, pytest.mark.slow, pytest.mark.no_fork]


@pytest.mark.timeout(1800)
def test_200_masked_rounds_with_default_settings_survive_a_seeded_schedule_of_faults(new_trial):
    """Each hang takes nearly the default deadline of two minutes."""
    trial, size, draw = new_trial(heartbeat_seconds=5.0, drain_seconds=20.0), 250_000, random.Random(16)
    for site in SITES:
        add(trial, site, size=size)
    trial.fed.sign_roster()
    kinds = ["hang", "hang", *["error", "segfault", "killed", "outage"] * 6]
    for number, (kind, round) in enumerate(zip(kinds, draw.sample(range(2, 200), len(kinds)), strict=True)):
        phase = "evaluate" if number % 5 == 1 else "train"
        (trial.toy / f"{draw.choice(list(SITES))}.{phase}.{round}").write_text(kind)
    # Site a is never restarted, and the server only early, so that their memory can be compared.
    outages = {round: draw.choice("bcde") for round in draw.sample(range(30, 190), 8)} | {8: "server", 16: "server"}
    run = submit(trial, 200, size=size, protection="masks", cohort=Cohort(minimum=5))

    memory, seen = {}, set()
    for round in sorted({*outages, 50, 195}):
        trial.until(lambda round=round: len(trial.fed.show(run).rounds) >= round, f"round {round}", 600, 1.0)
        processes = {name: psutil.Process(process.pid) for name, process in trial.fed.processes.items()}
        seen |= {child for process in processes.values() for child in process.children(recursive=True)}
        memory[round] = {name: (one.memory_info().rss >> 20, one.num_fds()) for name, one in processes.items()}
        if name := outages.get(round):
            time.sleep(draw.random() / 2)  # at any phase of the round
            trial.fed.kill(name)
            time.sleep(draw.random() * 3)
            trial.fed.start_server() if name == "server" else trial.fed.start_site(name)
    trial.until(lambda: '"run_finished"' in trial.fed.log("server"), "the end of the run", 600, 1.0)
    done = trial.finished(run)

    cohorts = [
        [part.site for part in round.participations if part.phase == TRAIN and part.verdict == "accepted"]
        for round in done.rounds
    ]
    assert len(cohorts) == 200
    assert not [path for path in trial.toy.iterdir() if path.read_text() in kinds], "every fault has occurred"
    np.testing.assert_allclose(trial.model(run), sum(map(mean_update, cohorts)), rtol=1e-4)
    print("sites per round:", np.bincount([len(cohort) for cohort in cohorts]), "MB and descriptors:", memory)
    for name in ("server", "a"):
        (early_mb, early_files), (late_mb, late_files) = memory[50][name], memory[195][name]
        assert late_mb < 1.15 * early_mb
        assert late_files < early_files + 15
    assert "patient Z" not in trial.fed.log("server")
    assert [trial.fed.terminate(site) for site in SITES] == [0] * 5
    assert not [process for process in seen if process.is_running()]
    assert not any(map(psutil.pid_exists, troubled_pids(trial)))
    assert not list(trial.folder.glob("*/outbox/scratch/*"))
