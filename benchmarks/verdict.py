"""Count how often the verdict approves the quickstart's model, and a model of the same records with shuffled labels.

    python benchmarks/verdict.py --studies 20    # about 30 CPU seconds per study

Each study is a simulation of the quickstart's plan, with the private metrics of sites that have a budget of 8. The
labels are shuffled within each site, as after a faulty join, and anew for each study.
"""

from __future__ import annotations

import runpy
from collections import Counter
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

import foedus
import torch
from support.report import make_parser, make_row, print_json, publish, table
from support.timing import machine
from torch.utils.data import TensorDataset, default_collate

TEMPLATE = Path(foedus.__file__).parent / "examples/templates/torch/task.py"
PLAN = {"protection": "auto", "aggregator": {"name": "robust"}, "privacy": {"target_epsilon": 8.0}}


def make_tasks(template: dict, seed: int, *, shuffles: bool) -> dict[str, foedus.TorchTask]:
    """Return the tasks of the quickstart's four sites."""
    generator = torch.Generator().manual_seed(seed)

    def load(site: int, split: str) -> TensorDataset:
        features, labels = default_collate(list(template["load_data"](site, split)))
        if shuffles:
            labels = labels[torch.randperm(len(labels), generator=generator)]
        return TensorDataset(features, labels)

    def make(site: int) -> foedus.TorchTask:
        train, test = load(site, "train"), load(site, "test")
        return replace(template["make_task"](site), train_data=lambda: train, test_data=lambda: test)

    return {f"site{site}": make(site) for site in range(4)}


def main() -> None:
    parser = make_parser(__doc__, page=True)
    parser.add_argument("--studies", type=int, default=5, help="studies of each kind")
    arguments = parser.parse_args()
    with TemporaryDirectory() as folder:
        path = Path(folder, "task.py")
        path.write_text(TEMPLATE.read_text().replace("{{name}}", "study"))
        template = runpy.run_path(str(path))
    lines = []
    for name, shuffles in (("true", False), ("shuffled", True)):
        counts = Counter[str]()
        for seed in range(arguments.studies):
            verdict = foedus.simulate(make_tasks(template, seed, shuffles=shuffles), PLAN | {"seed": seed}).verdict
            counts["approved" if verdict.usable else verdict.status] += 1
        approved, unclear = counts["approved"], counts["inconclusive"]
        lines.append([name, str(approved), str(unclear), str(arguments.studies - approved - unclear)])
    publish(arguments, "verdict", table(("Labels", "Approved", "Cannot tell", "Rejected"), lines))
    if arguments.json:
        print_json("verdict", {"studies": arguments.studies}, machine(), [make_row("verdicts", table=lines)])


if __name__ == "__main__":
    main()
