"""A private run that cannot learn is paused with its budget kept, and a simulation ends at the same round."""

import numpy as np
import pytest
import torch
from foedus import TorchTask, local_federation, simulate
from foedus.models.modelfile import ModelFile
from foedus.simulations.virtual.fleet import INSTANT_FLEET
from opt_outs import OPEN_POLICY, PLAIN
from torch import nn
from torch.nn.functional import cross_entropy

pytestmark = pytest.mark.slow

SIZES = {"anna": 150, "bert": 300, "carl": 500}
PRIVACY = {"tune": "auto", "target_epsilon": 8.0}
EVALUATION = {"privacy": {"bounds": {"loss": (0, 5)}, "target_epsilon": 8.0}}


def compute_losses(model, batch):
    return batch[2] * cross_entropy(model(batch[0]), batch[1], reduction="none")


def make_tasks(broken=()):
    def build(site, size):
        generator = torch.Generator().manual_seed(size)
        features = torch.randn(2 * size, 4, generator=generator)
        labels = (features[:, 0] + 2 * torch.randn(2 * size, generator=generator) > 0).long()
        weights = torch.full((2 * size,), float(site not in broken))  # a broken site has no loss and no gradient
        weights[0] = 1  # without any, the run would not start
        records = list(zip(features, labels, weights, strict=True))
        return TorchTask(
            name="toy",
            model=lambda: nn.Linear(4, 2),
            loss=lambda model, batch: compute_losses(model, batch).mean(),
            example_losses=compute_losses,
            train_data=lambda: records[:size],
            test_data=lambda: records[size:],
        )

    return {site: build(site, size) for site, size in SIZES.items()}


def list_codes(result):
    return {notice.code for notice in result.notices}


@pytest.mark.sample
def test_pure_noise_pauses_a_run_until_it_is_resumed(tmp_path):
    tasks = make_tasks(broken=SIZES)
    plan = PLAIN | {"name": "noise", "task": "toy", "rounds": 4, "privacy": PRIVACY, "cohort": {"minimum": 3}}
    with local_federation(tasks, policy=OPEN_POLICY) as federation:
        client = federation.client
        run = client.submit(plan, tasks["anna"].initial(0))
        while client.status(run).state in ("queued", "running"):
            with pytest.raises(TimeoutError):
                client.wait(run, 5)
        paused = client.show(run)
        assert (paused.state, len(paused.rounds)) == ("paused", 1)
        assert "pure noise" in paused.reason
        assert all(one.training_epsilon < 3 for one in paused.privacy_by_site.values())
        client.resume(run)
        assert client.wait(run, 120).round == 4
        weights_D = ModelFile.open(client.fetch(run, "last", tmp_path / "last").path).read().trainable_D
    assert np.abs(weights_D).max() < 10  # the settings are the prior's, not those of a peak of the noise


@pytest.mark.parametrize(
    "keys",
    [{}, {"fleet": INSTANT_FLEET}, {"privacy": PRIVACY | {"noise": "shared"}, "protection": "masks"}],
    ids=["in-process", "virtual-time", "local-federation"],
)
def test_a_simulation_ends_where_a_run_pauses(keys):
    tasks = make_tasks(broken=[*SIZES, "dora"])
    history = simulate(tasks | {"dora": tasks["bert"]}, rounds=4, **{"privacy": PRIVACY} | keys)
    assert len(history.rounds) == 1
    assert {"algorithm_alarm", "run_ended_early"} <= list_codes(history)


def test_one_broken_site_does_not_pause_a_robust_run():
    assert len(simulate(make_tasks(broken=["carl"]), rounds=3, privacy=PRIVACY, aggregator="robust").rounds) == 3


@pytest.mark.parametrize("fleet", [None, INSTANT_FLEET], ids=["in-process", "virtual-time"])
def test_a_diverging_loss_pauses(fleet):
    training = {"learning_rate": 1000.0}
    history = simulate(make_tasks(), rounds=6, privacy=PRIVACY, evaluation=EVALUATION, training=training, fleet=fleet)
    assert len(history.rounds) < 6
    assert "run_paused_loss_diverged" in list_codes(history)


@pytest.mark.parametrize("fleet", [None, INSTANT_FLEET], ids=["in-process", "virtual-time"])
def test_a_run_with_four_evaluations_pauses_at_the_second(fleet):
    training = {"learning_rate": 1000.0, "steps": 1}
    evaluation = EVALUATION | {"every": 4, "first": True}
    history = simulate(make_tasks(), rounds=11, privacy=PRIVACY, evaluation=evaluation, training=training, fleet=fleet)
    assert len(history.rounds) == 4
    assert "run_paused_loss_diverged" in list_codes(history)
