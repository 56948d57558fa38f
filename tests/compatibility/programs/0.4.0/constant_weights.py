"""Class weights that depend on no record find the rare class under DP-SGD, however they are written."""

import argparse
import json
import os
from pathlib import Path

import clinic
import foedus
import torch
from torch.nn.functional import cross_entropy

Path("config.json").write_text('{"weights": [1, 12], "published": [920, 80]}')
config = json.loads(Path("config.json").read_text())
parser = argparse.ArgumentParser()
parser.add_argument("--rare", type=float, default=11.0)
assigned = torch.ones(2)
assigned[1] = 13.0
values, labels = clinic.draw(2000, threshold=3.4)


def require_recall(weights, side=0.0):
    def losses(model, batch):
        weighted = cross_entropy(model(batch[0]), batch[1], weight=weights, reduction="none")
        return weighted + side * clinic.log_losses(model, batch)

    history = foedus.simulate(
        clinic.task(rows=(values, labels), losses=losses), sites=2, rounds=4, privacy={"target_epsilon": 8}
    )
    recall = clinic.predict(history.model, values[labels == 1]).float().mean()
    assert recall > 0.85, (weights, side, recall)


require_recall(assigned)
require_recall(torch.tensor([1 / share for share in (0.92, 0.08)]))
require_recall(torch.tensor(config["weights"]).float())
require_recall(torch.tensor([sum(config["published"]) / count for count in config["published"]]))
require_recall(torch.tensor([1.0, parser.parse_args().rare]))
require_recall(torch.tensor([1.0, float(os.environ.get("RARE_WEIGHT", "14"))]))
require_recall(assigned, side=0.05)
