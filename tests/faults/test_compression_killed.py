"""Compressed uploads resume, and the residuals of the site and the server survive SIGKILL."""

import compressed_task
import foedus
import numpy as np
import pytest
from foedus.plan import Compression

pytestmark = [pytest.mark.faults, pytest.mark.slow]

SIZE = 1_000_000
UPLOAD_BYTES = 4 * SIZE // 4
COMPRESSION = Compression(name="top-k", fraction=0.25, download="top-k", download_fraction=0.25)
OVERHEAD_BYTES = 150_000  # TLS, HTTP/2 and heartbeats


def test_a_site_and_the_server_are_killed_in_mid_upload_and_the_model_is_unaffected(trial, proxy):
    for index, site in enumerate("ab"):
        parameters = {"index": index, "size": SIZE, "gates": str(trial.toy)}
        home = trial.fed.add_site(site, compressed_task.ENTRY, parameters)
        if site == "a":
            home.config.write_text(home.config.read_text().replace(f":{trial.fed.port}", f":{proxy.port}"))
    trial.start("a", "b")
    (gate := trial.toy / "hold-0-2").touch()
    tasks = {site: compressed_task.make(index, SIZE) for index, site in enumerate("ab")}
    run = trial.fed.submit(trial.plan(rounds=4, compression=COMPRESSION), tasks["a"].initial(0))
    trial.until((trial.toy / "trains-0-2").exists, "a trains in round 2")
    proxy.up_to = proxy.num_up + UPLOAD_BYTES * 2 // 3
    gate.unlink()
    trial.until(lambda: trial.partial(run, 2, "a") > UPLOAD_BYTES // 3, "a third of the update has arrived")
    trial.until(lambda: trial.verdicts(run, 2)["b"] == "accepted", "b's update has arrived")
    (gate := trial.toy / "hold-0-3").touch()
    trial.fed.kill("a")
    trial.fed.kill("server")
    proxy.cut()
    received, sent, fetched = trial.partial(run, 2, "a"), proxy.num_up, proxy.num_down
    assert received < UPLOAD_BYTES
    proxy.up_to = float("inf")
    trial.fed.start_server()
    trial.start("a")
    trial.until((trial.toy / "trains-0-3").exists, "a trains in round 3")
    assert proxy.num_up - sent < UPLOAD_BYTES - received + OVERHEAD_BYTES
    assert proxy.num_down - fetched < UPLOAD_BYTES + OVERHEAD_BYTES  # a patch, although both have restarted
    gate.unlink()
    trial.finished(run)
    expected = foedus.simulate(tasks, rounds=4, training={"epochs": 1}, compression=COMPRESSION)
    np.testing.assert_array_equal(trial.model(run), expected.model.trainable_D)
