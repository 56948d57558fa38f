"""The server half at run time: a changing population, faulty algorithms, and invalid broadcasts."""

from __future__ import annotations

import foedus
import numpy as np
import pytest
import safetensors.numpy
from foedus.algorithms import registry
from foedus.algorithms.interface import Algorithm
from foedus.client_sdk.training.algorithm.broadcast import read_broadcast, require_broadcast_size
from foedus.errors import Corrupt, ProtocolError, RoundFailed
from foedus.models.site_state import SiteState
from foedus.plan import AlgorithmPlan
from foedus.server.model_update.algorithm_state import AlgorithmState, write_algorithm_state
from foedus.simulations.inprocess.executors import SynchronousExecutor
from plain_runs import plain_plan
from quadratic_task import DIMENSIONS, make, make_sites, solve

SIZES = [130, 200, 500, 260]


class Federation:
    def __init__(self, name, **options):
        training = {"steps": 10, "learning_rate": 0.05}
        plan = plain_plan(name="p", task="toy", rounds=1, training=training, algorithm={"name": name, **options})
        self.sites, self.number = make_sites(SIZES), 0
        self.executor = SynchronousExecutor(plan, self.sites, make().initial(0))

    def run(self, num_rounds, indices=range(4)):
        """Train with some of the sites, and return the distance to their optimum."""
        self.executor.tasks = {f"site-{index}": self.sites[f"site-{index}"] for index in indices}
        for self.number in range(self.number + 1, self.number + num_rounds + 1):  # noqa: B020
            self.executor.aggregate(self.number, self.executor.train(self.number))
        return np.abs(self.executor.model.trainable_D - solve({index: SIZES[index] for index in indices})).max()

    @property
    def warnings(self):
        return " ".join(notice.text for notice in self.executor.notices.values())


@pytest.mark.slow
@pytest.mark.sample("scaffold")
@pytest.mark.parametrize("name", ["scaffold", "feddyn", "fedsplit"])
def test_optimum_after_a_site_joins_loses_its_state_and_leaves(name):
    federation, rounds = Federation(name), 25 if name == "scaffold" else 60
    federation.run(5, [0, 1, 3])
    assert federation.run(rounds) < 1e-3
    assert not federation.warnings
    federation.executor.states["site-1"] = SiteState(lost="the disk was replaced")
    assert federation.run(rounds) < 1e-3
    assert ("lost its state" in federation.warnings) == (name != "fedsplit")
    assert federation.run(rounds + 15, [0, 1, 2]) < 1e-3


def test_without_a_restart_a_site_that_left_biases_the_optimum():
    federation = Federation("scaffold", patience=1000)
    federation.run(3)
    assert federation.run(20, [0, 1, 2]) > 0.1


@pytest.mark.parametrize(
    ("update", "reason"),
    [
        (lambda round: 1 / 0, "raised ZeroDivisionError"),
        (lambda round: (round.update_D[:2], {}), "shape"),
        (lambda round: (round.update_D, {"sum": np.array([np.inf])}), "not finite in 'sum'"),
    ],
)
def test_faulty_server_half_fails_the_round(monkeypatch, update, reason):
    class Faulty(Algorithm):
        name = "faulty"

        def update(self, state, round):
            return update(round)

    monkeypatch.setitem(registry.BUILT_IN, "faulty", Faulty)
    with pytest.raises(RoundFailed, match=reason):
        foedus.simulate(make_sites(SIZES), rounds=10, training={"epochs": 1}, algorithm={"name": "faulty"})


def test_state_file_stores_a_broadcast_tensor_once(tmp_path):
    large = np.arange(10_000, dtype=np.float32)
    state = {"large": large, "private": np.array(3), "strided": np.arange(6.0)[::2]}
    written = write_algorithm_state(tmp_path / "state", state, {"large": large, "derived": large[:2] + 1})
    stored = AlgorithmState.open(written.path)
    assert written.path.stat().st_size < 1.1 * large.nbytes
    np.testing.assert_equal(stored.read(), state)
    assert stored.read()["private"].shape == ()
    assert stored.read_broadcast().keys() == {"large", "derived"}
    written.path.write_bytes(written.path.read_bytes()[:-5])
    with pytest.raises(Corrupt):
        AlgorithmState.open(written.path).read()


@pytest.mark.parametrize(
    "content",
    [
        b"not safetensors",
        safetensors.numpy.save({"population": np.ones(2, np.float32)}),
        safetensors.numpy.save({"population": np.ones(2, np.float32), "control": np.ones(1, np.float32)}),
        safetensors.numpy.save({"population": np.ones(2), "control": np.full(DIMENSIONS, np.nan)}),
    ],
    ids=["format", "missing", "size", "nan"],
)
def test_site_refuses_an_invalid_broadcast(tmp_path, content):
    (path := tmp_path / "broadcast").write_bytes(content)
    with pytest.raises(ProtocolError):
        read_broadcast(path, AlgorithmPlan(name="scaffold"), make().layout())


@pytest.mark.parametrize("algorithm", [None, AlgorithmPlan(name="scaffold")])
def test_site_does_not_download_an_oversized_broadcast(algorithm):
    with pytest.raises(ProtocolError, match="at most"):
        require_broadcast_size(1 << 20, algorithm, make().layout())
