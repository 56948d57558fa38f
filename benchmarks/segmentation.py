"""Compare federated segmentation with a fixed mask, each site alone and pooled training, on real MRI volumes.

FOLDER holds Task04 (hippocampus) of the Medical Segmentation Decathlon, in imagesTr and labelsTr or images and labels.
Four sites get 110, 70, 50 and 30 scans, and each imitates its own scanner by a gamma curve. 30% of the scans are kept
from the study, and score every model on their own grid. The task holds out a fifth of the others, which steer the
federated run. The task and the plan are those of 'foedus new --template segmentation'.

The baselines use Adam with a cosine schedule on the same training scans. CPU time includes reading the scans, and for
the federated run also all its evaluations.

    python benchmarks/segmentation.py FOLDER --seeds 3
"""

from __future__ import annotations

import argparse
import logging
import runpy
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import foedus
import numpy as np
import torch
from foedus.examples.templates.cli import create_project
from foedus.extensions.segmentation.folder import list_files, read_volume
from foedus.extensions.segmentation.masks import predict_mask
from monai import transforms
from monai.data import DataLoader
from monai.metrics import compute_dice
from monai.networks import one_hot
from support.report import make_parser, make_row, print_json, print_table, table
from support.timing import machine
from torch import nn
from torch.utils.data import ConcatDataset

SITES = {"north": (0, 110), "south": (110, 180), "east": (180, 230), "west": (230, 260)}
GAMMAS = {"north": 1.0, "south": 0.5, "east": 2.0, "west": 3.0}
EPOCHS = {"north": 20, "south": 30, "east": 35, "west": 50, "pooled": 16}
LEARNING_RATE = 0.01
MASK_SHAPE = (36, 48, 36)

Predict = Callable[[str, Any, Any], Any]  # the site, an image and its affine give a mask


def find_patient(scan: str) -> int:
    """Scans 2k - 1 and 2k may be one person's two sides."""
    return (int(scan.rpartition("_")[2]) + 1) // 2


@dataclass
class Study:
    """A project in ``folder``, whose sites have links to their scans. ``scored`` has pairs of an image and a label."""

    folder: Path
    scored: dict[str, list[tuple[Path, Path]]]

    @classmethod
    def create(cls, folder: Path, source: Path, split: str) -> Study:
        create_project(folder, "segmentation")
        suffix = "Tr" * (source / "imagesTr").is_dir()
        images, labels = (list_files(source.absolute() / f"{kind}{suffix}") for kind in ("images", "labels"))
        scored = {}
        for site, bounds in SITES.items():
            names = sorted(images)[slice(*bounds)]
            used, others = foedus.split_records(names, [0.7, 0.3], key=find_patient, salt="test")
            for kind, files in (("imagesTr", images), ("labelsTr", labels)):
                (folder / site / kind).mkdir(parents=True)
                for name in used:
                    (folder / site / kind / files[name].name).symlink_to(files[name])
            if split == "validation":
                others = foedus.split_records(used, [0.8, 0.2], key=find_patient)[1]
            scored[site] = [(images[name], labels[name]) for name in others]
        return cls(folder, scored)

    def make_task(self, site: str) -> Any:
        """Return the template's task, with the site's scanner and the pairs of scans."""
        make = runpy.run_path(str(self.folder / "task.py"))["make_task"]
        scanner = [transforms.ScaleIntensity(), transforms.AdjustContrast(GAMMAS[site]), make.__globals__["NORMALIZE"]]
        names = {"NORMALIZE": transforms.Compose(scanner), "find_patient": find_patient}
        return type(make)(make.__code__, make.__globals__ | names)(self.folder / site)

    def train(self, name: str, seed: int) -> nn.Module:
        """Train on one site's scans, or on all if ``name`` is "pooled"."""
        tasks = [self.make_task(site) for site in SITES if name in (site, "pooled")]
        datasets = [task.train_data().dataset for task in tasks]
        for number, dataset in enumerate(datasets):
            dataset.transform.set_random_state(len(SITES) * seed + number)
        torch.manual_seed(seed)
        loader, model = DataLoader(ConcatDataset(datasets), batch_size=2, shuffle=True), tasks[0].model()
        optimizer = torch.optim.Adam(model.parameters(), LEARNING_RATE)
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS[name] * len(loader))
        for _ in range(EPOCHS[name]):
            for batch in loader:
                optimizer.zero_grad()
                tasks[0].loss(model, batch).backward()
                optimizer.step()
                schedule.step()
        return model

    def use_models(self, models: dict[str, nn.Module]) -> Predict:
        pipelines = {site: self.make_task(site).pipeline for site in SITES}
        return lambda site, image, affine: predict_mask(pipelines[site], models[site].eval(), image, affine, "cpu")

    def score(self, predict: Predict) -> dict[str, float]:
        """Return the mean Dice over scans and structures, at each site and at all."""
        scores = {}
        for site, pairs in self.scored.items():
            masks = ((predict(site, *read_volume(image)), read_volume(label)[0][0]) for image, label in pairs)
            encoded = ([one_hot(torch.as_tensor(mask)[None, None], 3) for mask in pair] for pair in masks)
            scores[site] = [compute_dice(*pair, include_background=False).mean().item() for pair in encoded]
        scores["all"] = [one for site in SITES for one in scores[site]]
        return {site: float(np.mean(values)) for site, values in scores.items()}


def resize(labels: Any, shape: tuple[int, ...]) -> torch.Tensor:
    return nn.functional.interpolate(torch.as_tensor(labels)[None], shape, mode="nearest-exact")[0]


def fit_fixed_mask(study: Study, _seed: int) -> tuple[Predict, int | None]:
    """Return each voxel's commonest label in the training scans, stretched to the scan's shape."""
    files = [one["label"] for site in SITES for one in study.make_task(site).train_data().dataset.data]
    mask = torch.stack([resize(read_volume(Path(file))[0], MASK_SHAPE) for file in files]).mode(0).values
    return lambda _site, image, _affine: resize(mask, image.shape[1:])[0], None


def train_alone(study: Study, seed: int) -> tuple[Predict, int | None]:
    return study.use_models({site: study.train(site, seed) for site in SITES}), None


def train_pooled(study: Study, seed: int) -> tuple[Predict, int | None]:
    return study.use_models(dict.fromkeys(SITES, study.train("pooled", seed))), None


def train_federated(study: Study, seed: int, **keys: Any) -> tuple[Predict, int | None]:
    tasks = {site: study.make_task(site) for site in SITES}
    history = foedus.simulate(tasks, study.folder / "plan.toml", seed=seed, **keys)
    return study.use_models(dict.fromkeys(SITES, tasks["north"].load_module(history.model))), len(history.rounds)


METHODS = {
    "fixed": fit_fixed_mask,
    "alone": train_alone,
    "pooled": train_pooled,
    "federated": train_federated,
    "mean": partial(train_federated, aggregator="mean"),
}


def measure(study: Study, method: str, seed: int) -> dict[str, Any]:
    start = time.process_time()
    predict, rounds = METHODS[method](study, seed)
    row = make_row(method, time.process_time() - start, seed=seed, rounds=rounds, **study.score(predict))
    print(*format_rows([row]), file=sys.stderr, flush=True)
    return row


def format_rows(rows: list[dict[str, Any]]) -> list[str]:
    """Return the means over one method's seeds."""
    means = [f"{np.mean([row[site] for row in rows]):.3f}" for site in (*SITES, "all")]
    if len(rows) > 1:
        means[-1] += f" ± {np.std([row['all'] for row in rows], ddof=1):.3f}"
    rounds = ", ".join(str(row["rounds"]) for row in rows if row["rounds"])
    return [rows[0]["name"], *means, f"{np.mean([row['seconds'] for row in rows]):.0f}", rounds]


def run(options: argparse.Namespace, folder: Path) -> None:
    study, results = Study.create(folder, options.folder, options.split), []
    for method in options.methods:
        results.append([measure(study, method, seed) for seed in range(1 if method == "fixed" else options.seeds)])
    sites = [f"{site} ({len(pairs)})" for site, pairs in study.scored.items()]
    print_table(options, table(["Model", *sites, "All", "CPU seconds", "Rounds"], list(map(format_rows, results))))
    if options.json:
        print_json("segmentation", vars(options), machine(), [row for rows in results for row in rows])


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("folder", type=Path, help="the folder of the volumes")
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=list(METHODS))
    parser.add_argument("--seeds", type=int, default=3, help="the number of runs of each method")
    parser.add_argument("--split", choices=["validation", "test"], default="test", help="the scans to score on")
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder:
        run(options, Path(folder) / "hippocampus")


if __name__ == "__main__":
    main()
