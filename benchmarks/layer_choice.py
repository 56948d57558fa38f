"""Compare the automatic choice of what trains with training everything, for a deep CNN from scratch.

    python benchmarks/layer_choice.py [--layers auto all]

The sites have nearly the most records with which the head is still chosen, which is the worst case for that choice.
Fashion-MNIST comes from Debian's dataset-fashion-mnist. Every run has the quickstart's plan.
"""

from __future__ import annotations

import argparse
import time

import foedus
from support.tuning_tasks import Problem, read_fashion
from torch import Tensor, nn

SIZES = (320, 260, 220, 120)
PLAN = {"protection": "auto", "aggregator": {"name": "robust"}, "evaluation": {"every": 0}}


class Block(nn.Module):
    """A residual block with GroupNorm, which halves the image."""

    def __init__(self, before: int, after: int) -> None:
        super().__init__()
        self.first = nn.Sequential(nn.Conv2d(before, after, 3, 2, 1), nn.GroupNorm(8, after), nn.ReLU())
        self.second = nn.Sequential(nn.Conv2d(after, after, 3, 1, 1), nn.GroupNorm(8, after))
        self.shortcut = nn.Conv2d(before, after, 1, 2)

    def forward(self, images: Tensor) -> Tensor:
        return (self.second(self.first(images)) + self.shortcut(images)).relu()


def build_network() -> nn.Module:
    """Return a new ResNet with 1.2 million values."""
    stem = nn.Sequential(nn.Conv2d(1, 32, 3, 2, 1), nn.GroupNorm(8, 32), nn.ReLU())
    blocks = Block(32, 64), Block(64, 128), Block(128, 256)
    return nn.Sequential(stem, *blocks, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(256, 10))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--layers", nargs="+", default=["auto", "all"], help="values of privacy.layers")
    images, labels = read_fashion()
    count = sum(SIZES)
    sites = list(zip(images[:count].split(SIZES), labels[:count].split(SIZES), strict=True))
    problem = Problem(build_network, sites, (images[count:], labels[count:]))
    for layers in parser.parse_args().layers:
        tasks, start = problem.build_tasks(), time.process_time()
        privacy = {"target_epsilon": 8.0, "layers": layers}
        history = foedus.simulate(tasks, rounds="auto", privacy=privacy, **PLAN)
        accuracy = problem.score(tasks["site-0"].load_module(history.model))
        num_values = history.model.layout.num_trainable
        print(f"{layers}: {num_values:,} values, accuracy {accuracy:.3f}, {time.process_time() - start:.0f} CPU s")


if __name__ == "__main__":
    main()
