"""Four unequal sites whose model has one known fault, and the check of the verdict on it.

Training only raises one weight. At 0 the model guesses wildly, and from 1 on it predicts the planted log-odds.
"""

import foedus
import numpy as np
import torch
from opt_outs import PLAIN
from torch.nn.functional import binary_cross_entropy_with_logits
from torch.utils.data import TensorDataset

SIZES = {"north": 900, "south": 600, "east": 500, "west": 450}  # held-out records
CHECKS = ("constant", "calibration", "classes", "sites")

# The entry of ``RunVerdict.unchecked`` that must stand in for each fault, and how a verdict names it.
FAULTS = {
    "useless": ("constant", lambda verdict: not verdict.usable and not verdict.beats_constant),
    "miscalibrated": ("calibration", lambda verdict: verdict.calibrated is False),
    "missed-class": ("classes", lambda verdict: verdict.missed_classes == ("class 1",)),
    "failing-site": ("sites", lambda verdict: verdict.failing_sites == ("west",)),
    "miscalibrated-site": ("sites", lambda verdict: verdict.miscalibrated_sites == ("west",)),
    "deciding-site": ("sites", lambda verdict: not verdict.usable and "on the figures of north" in verdict.result),
}


def draw(site, fault):
    """Return the log-odds, wild guesses and the labels. Without a fault, the risks are true and the AUC is 0.92."""
    rng = np.random.default_rng(list(site.encode()))
    prevalence = 0.5 if fault == "missed-class" else 0.2
    labels, prior = rng.random(SIZES[site]) < prevalence, np.log(prevalence / (1 - prevalence))
    scores = prior + 2 * rng.normal(2 * labels - 1.0)
    if {"useless": True, "failing-site": site == "west", "deciding-site": site != "north"}.get(fault):
        scores = rng.normal(prior, 0.5, len(labels))
    scores += {"miscalibrated": 1.6, "missed-class": -3.0, "miscalibrated-site": 3.0 * (site == "west")}.get(fault, 0)
    return [torch.tensor(one, dtype=torch.float32) for one in (scores, rng.normal(0, 20, len(labels)), labels)]


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))

    def forward(self, features):
        share = self.weight.clamp(0, 1)
        return share * features[:, 0] + (1 - share) * features[:, 1]


def make_task(site, fault):
    scores, guesses, labels = draw(site, fault)
    training = 1 + torch.rand(640, 2, generator=torch.Generator().manual_seed(SIZES[site])) / 100
    return foedus.TorchTask(
        name="planted",
        model=Model,
        loss=lambda model, batch: -(model.weight * batch[0][:, 0]).mean(),
        evaluation_loss=lambda model, batch: binary_cross_entropy_with_logits(model(batch[0]), batch[1]),
        metrics=foedus.PooledMetrics("binary"),
        train_data=lambda: TensorDataset(training, (torch.arange(640) % 2).float()),
        test_data=lambda: TensorDataset(torch.stack([scores, guesses], 1), labels),
    )


def make_tasks(fault):
    return {site: make_task(site, fault) for site in SIZES}


def make_plan(ending, fault, *, is_private):
    """Return a plan whose model is complete after round 2."""
    plan = PLAIN | {"name": "planted", "task": "planted", "aggregator": {"name": "robust"}}
    if ending == "schedule":
        return plan
    plan |= {"rounds": 6, "training": {"steps": 1, "learning_rate": 0.6, "batch_size": 128, "optimizer": "sgd"}}
    if is_private:
        plan["privacy"] = {"unit": "example", "target_epsilon": 8.0}
    if is_private and ending != "target":  # private evaluations take most of the time
        plan["evaluation"] = {"every": 3, "first": True} if ending == "stop" else {"every": 6, "first": True}
    if ending == "target":
        losses = [binary_cross_entropy_with_logits(*draw(site, fault)[::2]).item() for site in SIZES]
        plan["evaluation"] = {"target": float(np.median(losses)) + 0.3}
    if ending == "budget":
        plan |= {"rounds": 20, "aggregator": {"name": "mean"}}
        plan["privacy"] = {"unit": "site", "noise_multiplier": 0.1, "target_epsilon": 400.0}
    return plan


def check_verdict(verdict, fault, may_lack=()):
    """The fault must be named. Only a check in ``may_lack`` may instead be reported as impossible."""
    if fault == "none":
        assert not verdict.missed_classes + verdict.failing_sites + verdict.miscalibrated_sites, verdict.result
        assert verdict.calibrated is not False, verdict.result
        assert verdict.label == "improved" or "constant" in may_lack, verdict.result
        assert {*verdict.unchecked} <= {*may_lack}, verdict.result
        return
    check, is_named = FAULTS[fault]
    if is_named(verdict):
        assert verdict.label != "improved"
    else:
        assert check in {*verdict.unchecked} & {*may_lack}, verdict.result
