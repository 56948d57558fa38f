"""The accuracy of the quickstart's plan with one line changed, among real sites under the secure profile.

The sites have unequal, label-skewed shares of Fashion-MNIST at 14 x 14 pixels. They run the full protocol in this
process, and each run starts with unspent budgets. The score is on the 10,000 test images.
"""

from __future__ import annotations

import asyncio
import logging
import math
import platform
import statistics
import sys
import tempfile
from pathlib import Path

import numpy as np
import torch
from foedus.simulations.datasets.images import LabelledImages, load_images
from support.report import make_parser, make_row, print_json

sys.path.append(str(Path(__file__).parents[1] / "tests" / "support"))
from mode_matrix import CELLS, run_cell


def shrink(images: LabelledImages) -> tuple[np.ndarray, np.ndarray]:
    """Return the pixels at half the resolution and between 0 and 1, and the labels."""
    pixels = images.pixels_NP.reshape(-1, 14, 2, 14, 2).mean((2, 4)).reshape(-1, 196)
    return (pixels - pixels.min()) / np.ptp(pixels), images.labels_N


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--cells", nargs="+", choices=list(CELLS), default=list(CELLS))
    parser.add_argument("--seeds", type=int, default=1)
    arguments = parser.parse_args()
    logging.disable(logging.WARNING)
    torch.set_num_threads(1)
    images = load_images("fashion-mnist")
    train, test, rows = shrink(images.train), shrink(images.test), []
    for name in arguments.cells:
        outcomes = []
        for seed in range(arguments.seeds):
            with tempfile.TemporaryDirectory() as folder:
                outcomes.append(asyncio.run(run_cell(Path(folder), CELLS[name], train, test, seed)))
        scores = [one.accuracy for one in outcomes]
        epsilon = max(max(one.epsilons, default=math.inf) for one in outcomes)
        rows.append(make_row(name, accuracy=scores, epsilon=epsilon))
        if not arguments.json:
            print(f"{name}: accuracy {statistics.mean(scores):.3f} at ε = {epsilon:.3f}", flush=True)
    if arguments.json:
        print_json("modes", {"seeds": arguments.seeds}, {"platform": platform.platform()}, rows)


if __name__ == "__main__":
    main()
