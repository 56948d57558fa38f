"""Compare the automatic choice of what trains with manual choices, for models that freeze nothing.

    python benchmarks/layer_choice.py --notes FOLDER [--models dinov2 minilm] [--choices head all] [--sizes 300 200]

A choice is a value of ``privacy.layers``, or "features" for a linear model on the encoder's outputs. Its time includes
computing them once. Every run has the quickstart's plan, but a single site has only DP-SGD. Fashion-MNIST comes from
Debian's dataset-fashion-mnist, and FOLDER holds MTS-Dialog. ResNet-18 needs timm, as in `make test-newest`.
"""

from __future__ import annotations

import logging
import sys
import time
from argparse import Namespace
from collections.abc import Callable
from functools import partial
from pathlib import Path

import foedus
import torch
from foedus.examples.notes.data import LABEL, SECTIONS, TEXT, read_dialogues
from foedus.examples.notes.download import find_files
from foedus.simulations.datasets.images import load_images
from support.report import make_parser, make_row, print_json, print_table, table
from support.timing import machine
from support.tuning_tasks import DINO, MINILM, NUM_IMAGES, RESNET, Problem, Records, enlarge
from torch import Tensor, nn

IMAGE_SIZES = (800, 550, 400, 250)
NOTE_SIZES = (480, 330, 240, 150)
NUM_TOKENS = 64
DEFENCES = {"protection": "auto", "aggregator": {"name": "robust"}}

Builder = Callable[[int], nn.Module]  # takes the number of classes, or 0 for a model without its head


class Block(nn.Module):
    """A residual block with GroupNorm, which halves the image."""

    def __init__(self, before: int, after: int) -> None:
        super().__init__()
        self.first = nn.Sequential(nn.Conv2d(before, after, 3, 2, 1), nn.GroupNorm(8, after), nn.ReLU())
        self.second = nn.Sequential(nn.Conv2d(after, after, 3, 1, 1), nn.GroupNorm(8, after))
        self.shortcut = nn.Conv2d(before, after, 1, 2)

    def forward(self, images: Tensor) -> Tensor:
        return (self.second(self.first(images)) + self.shortcut(images)).relu()


class Transformer(nn.Module):
    """A model of the Hugging Face Hub, with a linear head on its first token."""

    def __init__(self, name: str, num_classes: int, **options: bool) -> None:
        import transformers

        super().__init__()
        self.encoder = transformers.AutoModel.from_pretrained(name, **options)
        self.head = build_head(self.encoder.config.hidden_size, num_classes)

    def forward(self, inputs: Tensor) -> Tensor:
        masks = {} if inputs.is_floating_point() else {"attention_mask": inputs != 0}
        return self.head(self.encoder(inputs, **masks).last_hidden_state[:, 0])


def build_head(width: int, num_classes: int) -> nn.Module:
    return nn.Linear(width, num_classes) if num_classes else nn.Identity()


def build_new_network(num_classes: int) -> nn.Module:
    """Return a new ResNet with 1.2 million values."""
    stem = nn.Sequential(nn.Conv2d(1, 32, 3, 2, 1), nn.GroupNorm(8, 32), nn.ReLU())
    blocks = Block(32, 64), Block(64, 128), Block(128, 256)
    return nn.Sequential(stem, *blocks, nn.AdaptiveAvgPool2d(1), nn.Flatten(), build_head(256, num_classes))


def build_resnet(num_classes: int) -> nn.Module:
    import timm

    return timm.create_model(RESNET, pretrained=True, num_classes=num_classes)


def divide(records: Records, sizes: list[int]) -> list[Records]:
    inputs, labels = (tensor[: sum(sizes)].split(sizes) for tensor in records)
    return list(zip(inputs, labels, strict=True))


def load_fashion(options: Namespace, *, enlarges: bool = True) -> tuple[list[Records], Records]:
    """Return the sites' records and the test records."""
    data = load_images("fashion-mnist")
    sizes = list(options.sizes or IMAGE_SIZES)
    splits = []
    for split, count in ((data.train, sum(sizes)), (data.test, NUM_IMAGES)):
        images = torch.from_numpy(split.pixels_NP[:count]).reshape(-1, 1, 28, 28)
        if enlarges:
            images = enlarge(images, options.pixels)
        splits.append((images, torch.from_numpy(split.labels_N[:count])))
    return divide(splits[0], sizes), splits[1]


def load_notes(options: Namespace) -> tuple[list[Records], Records]:
    """Return the sites' records and the test records."""
    import transformers

    training, *tests = (read_dialogues(path) for path in find_files(options.notes))
    rows = [*training, *(row for test in tests for row in test)]
    tokenizer = transformers.AutoTokenizer.from_pretrained(MINILM)
    texts = [row[TEXT] for row in rows]
    tokens = tokenizer(texts, truncation=True, max_length=NUM_TOKENS, padding=True, return_tensors="pt").input_ids
    labels = torch.tensor([list(SECTIONS).index(row[LABEL]) for row in rows])
    count = len(training)
    sites = divide((tokens[:count], labels[:count]), list(options.sizes or NOTE_SIZES))
    return sites, (tokens[count:], labels[count:])


# Each model's builder, its data and its number of classes.
MODELS = {
    "resnet-18": (build_resnet, load_fashion, 10),
    "dinov2": (partial(Transformer, DINO), load_fashion, 10),
    "minilm": (partial(Transformer, MINILM, add_pooling_layer=False), load_notes, len(SECTIONS)),
    "scratch": (build_new_network, partial(load_fashion, enlarges=False), 10),
}


@torch.no_grad()
def encode(module: nn.Module, records: Records) -> Records:
    return torch.cat([module(inputs) for inputs in records[0].split(50)]), records[1]


def measure(build: Builder, num_classes: int, sites: list[Records], test: Records, choice: str) -> dict[str, float]:
    """Simulate one run, and return its CPU time, its number of trained values and its test accuracy."""
    encoder = build(0).eval()  # also imports the model's library, which is not timed
    model = partial(build, num_classes)
    layers = choice
    if choice == "features":
        test = encode(encoder, test)
    start = time.process_time()
    if choice == "features":
        sites = [encode(encoder, records) for records in sites]
        model = partial(nn.Linear, test[0].shape[1], num_classes)
        layers = "auto"
    tasks = Problem(model, sites, test).build_tasks()
    privacy = {"target_epsilon": 8.0, "layers": layers}
    defences = DEFENCES if len(sites) > 1 else {}
    history = foedus.simulate(tasks, rounds="auto", privacy=privacy, evaluation={"every": 0}, **defences)
    seconds = time.process_time() - start
    logits, labels = encode(tasks["site-0"].load_module(history.model).eval(), test)
    accuracy = float((logits.argmax(1) == labels).float().mean())
    return {"seconds": seconds, "values": history.model.layout.num_trainable, "accuracy": accuracy}


def main() -> None:
    """Run the benchmark and print the results."""
    parser = make_parser(__doc__)
    parser.add_argument("--notes", type=Path, default=Path("mts-dialog"), help="the folder of MTS-Dialog")
    parser.add_argument("--models", nargs="+", choices=MODELS, default=["resnet-18", "dinov2", "minilm"])
    parser.add_argument(
        "--choices", nargs="+", choices=["auto", "head", "all", "features"], default=["auto", "features"]
    )
    parser.add_argument("--sizes", nargs="+", type=int, help="the number of records of each site")
    parser.add_argument("--pixels", type=int, default=56, help="the width of a pretrained model's images")
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    torch.set_num_threads(1)
    rows = []
    cells = []
    for model in options.models:
        build, load, num_classes = MODELS[model]
        sites, test = load(options)
        for choice in options.choices:
            row = make_row(f"{model}, {choice}", **measure(build, num_classes, sites, test, choice))
            rows.append(row)
            cells.append([row["name"], f"{row['values']:,}", f"{row['accuracy']:.3f}", f"{row['seconds']:.0f}"])
            print(*cells[-1], file=sys.stderr, flush=True)
    print_table(options, table(["Model and choice", "Trained values", "Accuracy", "CPU seconds"], cells))
    if options.json:
        print_json("layer_choice", vars(options), machine(), rows)


if __name__ == "__main__":
    main()
