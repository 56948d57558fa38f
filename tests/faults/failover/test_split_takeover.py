"""A split learning run follows the standby when the server freezes while it relays activations."""

import signal

import numpy as np
import pytest
from foedus import simulate
from foedus.models.modelfile import ModelFile
from plain_runs import plain_plan
from server_pair import open_pair
from split_task import ENTRY, U_SHAPED, make_task

pytestmark = [pytest.mark.faults, pytest.mark.slow]


def test_links_leave_a_frozen_server(tmp_path, database_url, storage_url):
    with open_pair(tmp_path, database_url, storage_url) as pair:
        fed, trap = pair.fed, tmp_path / "trap"
        pair.start("server")
        pair.start("standby")
        policy = fed.add_site("a", ENTRY, {"trap": str(trap)}).policy
        policy.write_text(policy.read_text() + 'split_learning = "activations-and-labels"\n')
        fed.add_split_worker(ENTRY)
        fed.start_site("a")
        fed.start_site("split-worker")
        training, initial = {"epochs": 2, "batch_size": 8}, make_task().initial(1)
        plan = plain_plan(
            name="split", task="split", rounds=2, training=training, cohort={"minimum": 1}, split=U_SHAPED
        )
        trap.write_text(f"14 {fed.processes['server'].pid} {signal.SIGSTOP:d}")  # the fourth step of the second round
        run = fed.submit(plan, initial)
        pair.wait_until_frozen("server")
        fed.client.wait(run, 150)
        assert [row[1] for row in pair.list_rounds(run)] == [1, 1]
        assert pair.count_logged("a", "split_link_lost")
        fed.fetch(run, "last", tmp_path / "last")
    expected = simulate({"a": make_task()}, plan.model_copy(update={"split": None}), model=initial).model.arrays()
    for name, values in ModelFile.open(tmp_path / "last").read().arrays().items():
        np.testing.assert_allclose(values, expected[name], rtol=0, atol=1e-6, err_msg=name)
