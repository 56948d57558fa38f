"""A real site refuses a task that DP-SGD cannot learn without charging its ledger, and hides faulty records."""

import pytest
from foedus.client_sdk.tasks.entry import load_task
from loopback import loopback, plan
from real_sites import enrolled, serving

pytestmark = pytest.mark.slow

SOURCE = """
import torch, foedus
from torch.nn.utils.rnn import pad_sequence

rows = [(torch.full((1 + n % 3, 2), float(n)), n % 2) for n in range(20)]
toy = foedus.TorchTask(
    name="toy",
    model=lambda: torch.nn.Linear(2, 2),
    loss=lambda model, batch: LOSS,
    collate=lambda rows: (pad_sequence([x for x, _ in rows], batch_first=True), torch.tensor([y for _, y in rows])),
    train_data=lambda: [(rows[0][0], 7), *rows[:14]],
    test_data=lambda: rows[14:],
    metrics=lambda model, batches: {"padding": sum(int((x == 0).sum()) for x, _ in batches)},
)
"""
PLAN = {"privacy": {"unit": "example", "noise_multiplier": 1.0}, "cohort": {"count": 1}, "evaluation": {"every": 1}}
EXACT_METRICS = '[datasets.site]\nmetrics = "non-private"\n'


async def run(folder, loss):
    async with loopback(folder) as local:
        home = await enrolled(local, "anna", source=SOURCE.replace("LOSS", loss), policy_tables=EXACT_METRICS)
        initial = load_task("toy.py:toy", {}, home.path).initial(0)
        async with serving(local, home, isolate=True):
            shown = await local.ended(await local.submit(plan(**PLAN), initial))
    return shown, home.path / "ledger" / "ledger"


async def test_the_operator_is_told_and_the_ledger_stays_empty(tmp_path):
    shown, ledger = await run(tmp_path, "-model(batch[0][:, -1])[:, 0].log_softmax(0)[0]")
    assert shown.state != "finished"
    assert "CannotLearn: DP-SGD would train on noise alone" in shown.reason
    assert not ledger.exists()


async def test_a_faulty_record_fails_no_round_and_evaluation_sees_no_padding(tmp_path):
    shown, ledger = await run(tmp_path, "torch.nn.functional.cross_entropy(model(batch[0][:, -1]), batch[1])")
    assert shown.state == "finished"
    assert shown.rounds[0].evaluation_metrics["padding"] == 0
    assert ledger.exists()
