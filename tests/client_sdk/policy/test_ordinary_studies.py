"""Real federations of strict sites with a budget run the ordinary studies without further consent."""

import foedus
import pytest
import torch
from foedus.client_sdk.losses import ClassificationLoss

pytestmark = pytest.mark.slow

POLICY = {"protections": ["masks", "committee"], "max_epsilon": 12.0, "approve_studies": False}
PLAN = {
    "rounds": 1,
    "protection": "auto",
    "training": {"steps": 2, "batch_size": 30},
    "privacy": {"unit": "example", "clip_norm": 1.0, "target_epsilon": 3.0},
    "evaluation": {"protection": "masks", "privacy": {"bounds": {"loss": [0, 5]}, "target_epsilon": 1.0}},
}


def make_task(site=0):
    rows = [
        (x, int(x.sum() > 0)) for x in torch.randn(500 + 100 * site, 4, generator=torch.Generator().manual_seed(site))
    ]
    loss = ClassificationLoss()
    return foedus.TorchTask(
        name="risk",
        model=lambda: torch.nn.Linear(4, 2),
        loss=loss,
        example_losses=loss.per_example,
        train_data=lambda: rows[400:],
        test_data=lambda: rows[:400],
    )


@pytest.mark.parametrize(("rule", "num_sites"), [("robust", 3), ("robust", 4), ("mean", 5)])
def test_two_studies_start_from_one_model_and_have_masked_metrics(rule, num_sites):
    plan = PLAN | {"aggregator": {"name": rule}}
    with foedus.local_federation({f"site-{i}": make_task(i) for i in range(num_sites)}, policy=POLICY) as federation:
        runs = [federation.client.wait(federation.client.submit(plan, make_task()), timeout=120) for _ in range(2)]
    assert runs[0].initial_sha256 == runs[1].initial_sha256
    for run in runs:
        assert (run.state, len(run.curve("loss"))) == ("finished", 1)
        assert not {"secagg_repeated_start", "evaluation_not_pooled"} & {notice.code for notice in run.notices}
