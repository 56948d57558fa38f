"""A private run states the guarantee of sites whose task has no test data."""

import pytest
import torch
from foedus import TorchTask, local_federation
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

pytestmark = pytest.mark.slow

PLAN = {"rounds": 2, "aggregator": "mean", "training": {"steps": 2}, "privacy": {"tune": "none", "target_epsilon": 3}}


def draw(seed):
    features = torch.randn(400, 4, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(features, (features.sum(1) > 0).long())


def make_task(seed, has_test_data):
    return TorchTask(
        name="risk",
        model=lambda: torch.nn.Linear(4, 2),
        loss=lambda model, batch: cross_entropy(model(batch[0]), batch[1]),
        train_data=lambda: draw(seed),
        **({"test_data": lambda: draw(seed + 10)} if has_test_data else {}),
    )


@pytest.mark.sample("no-site")
@pytest.mark.parametrize(
    ("evaluating", "evaluation"),
    [("", {}), ("ab", {}), ("abd", {"protection": "masks"})],
    ids=["no-site", "some-sites", "masked"],
)
def test_run_states_every_guarantee(tmp_path, evaluating, evaluation):
    tasks = {site: make_task(seed, site in evaluating) for seed, site in enumerate(sorted({*"abc", *evaluating}))}
    with local_federation(tasks, folder=tmp_path / "federation") as federation:
        client = federation.client
        run = client.wait(client.submit(PLAN | {"evaluation": evaluation}, tasks["a"]))
    assert run.state == "finished", run.reason
    for site in tasks:
        guarantee = run.privacy_by_site[site]
        assert guarantee.training_epsilon == pytest.approx(3, abs=0.05)
        assert (guarantee.held_out_epsilon is not None) == (site in evaluating)
    assert run.verdict.epsilon == pytest.approx(3, abs=0.05)
    assert "not reported" not in run.privacy
