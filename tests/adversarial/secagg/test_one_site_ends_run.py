"""Submission warns about every mode in which one site can end a run whose other sites have default policies."""

from __future__ import annotations

import numpy as np
import pytest
from faulty_sites import deals_shares_of_another_seed
from foedus.models.layout import infer_layout
from foedus.models.modelfile import Model
from foedus.planning.check.verdict import check_plan
from loopback import plan
from real_sites import serving
from secure_trial import SecureTrial

pytestmark = [pytest.mark.adversarial, pytest.mark.slow]

NUM_VALUES = 300
TASK = """
import numpy as np
from foedus import ArrayTask

def train(arrays, job):
    assert job.round <= {last_round}
    noise = np.random.default_rng({seed}).standard_normal({size}, np.float32)
    return {{"w": arrays["w"] + noise * np.float32({norm} / {size} ** 0.5)}}, 100, {{"loss": 0.5}}

toy = ArrayTask(name="toy", initial=lambda seed: {{"w": np.zeros({size}, np.float32)}}, train=train,
                evaluate=lambda arrays: (10, {{"loss": 0.25}}))
"""
CASES = {  # protection, rule, sites, quorum, the last site's fault in round 2 (None: it fails), whether the run ends
    "plain-absent": ("none", "multi-krum", 8, 7, None, False),
    "masks-wrong-shares": ("masks", "mean", 6, 5, deals_shares_of_another_seed, True),
}


@pytest.mark.parametrize("case", CASES)
async def test_submission_warns_if_one_site_can_end_the_run(case, tmp_path, monkeypatch):
    protection, rule, num_sites, quorum, fault, ends = CASES[case]
    arrays = {"w": np.zeros(NUM_VALUES, np.float32)}
    wanted = plan(
        rounds=2,
        protection=protection,
        max_failed_rounds=3,
        aggregator={"name": rule} | ({} if rule == "mean" else {"f": 1}),
        cohort={"minimum": num_sites, "quorum": quorum},
    )
    async with SecureTrial(tmp_path) as trial:
        for seed in range(num_sites):
            faulty = seed == num_sites - 1  # its update is central, so the rule selects it
            last_round = 1 if faulty and fault is None else 2
            source = TASK.format(seed=seed, size=NUM_VALUES, norm=0.5 if faulty else 1.0, last_round=last_round)
            trial.homes.append(await trial.add_site(f"site-{seed}", source=source))
        trial.sign()
        if fault is not None:
            fault(monkeypatch, trial.homes[-1], lambda state: state.descriptor.round == 2)
        async with serving(trial.local, *trial.homes):
            run = await trial.local.submit(wanted, Model.of(infer_layout(arrays), arrays))
            at_submission = {notice.code for notice in (await trial.local.show(run)).notices}
            shown = await trial.local.ended(run)
    assert shown.rounds[0].state == "evaluated"
    assert shown.state == ("failed" if ends else "finished"), shown.reason
    if fault is None:  # plan check predicts whether a round survives one dropout
        assert check_plan(wanted.model_dump(), num_sites).tolerance.dropouts == (0 if ends else 1)
    assert ("one_site_can_end_run" in at_submission) == (protection != "none")
