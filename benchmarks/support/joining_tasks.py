"""The studies of ``joining.py``. docs/results/demos.md describes them."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import private_robust
import torch
from foedus import PooledMetrics, TorchTask
from foedus.client_sdk.task import Task
from foedus.examples.heart.data import HOSPITALS, split_patients
from foedus.examples.heart.scaling import expected_scaling
from foedus.examples.heart.task import heart_task
from foedus.examples.hundred.data import NUM_CHAPTERS, Diagnosis, load_diagnoses
from foedus.examples.notes.download import find_files
from foedus.simulations.attacks.eavesdropping import eavesdrop
from foedus.simulations.datasets.images import load_images
from foedus.simulations.gain_sites import divide_task, draw_sites, pool_tasks
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from .tuning_tasks import MINILM, RESNET, SHARES, Problem, Records, Sources, enlarge

GPT = "distilbert/distilgpt2"
NUM_TOKENS = 8
VOCABULARY = 500


@dataclass(frozen=True)
class Study:
    """The honest sites, and the task that was divided among them, if any."""

    sites: dict[str, TorchTask]
    whole: TorchTask | None = None
    epsilon: float = 8
    metric: str = "accuracy"
    attackers: dict[str, Task] = field(default_factory=dict)

    def pool(self) -> TorchTask:
        """Return the task with the records of all sites."""
        return pool_tasks(list(self.sites.values()), self.whole)


@torch.no_grad()
def embed(diagnoses: list[Diagnosis]) -> Records:
    """Return the sentence embeddings and the chapters."""
    import transformers

    encoder = transformers.AutoModel.from_pretrained(MINILM)
    tokenizer = transformers.AutoTokenizer.from_pretrained(MINILM)
    texts, chapters = zip(*sorted(diagnoses, key=lambda one: len(one[0])), strict=True)  # sorted for less padding
    sums = []
    for start in range(0, len(texts), 64):
        inputs = tokenizer(list(texts[start : start + 64]), padding=True, return_tensors="pt")
        sums.append((encoder(**inputs).last_hidden_state * inputs["attention_mask"][..., None]).sum(1))
    return nn.functional.normalize(torch.cat(sums)), torch.tensor(chapters)


def load_splits(cache: Path) -> dict[str, Records]:
    """Return the embedded splits, which are computed once."""
    if not cache.exists():
        cache.parent.mkdir(parents=True, exist_ok=True)
        torch.save({name: embed(diagnoses) for name, diagnoses in load_diagnoses().items()}, cache)
    return torch.load(cache)


def divide(problem: Problem, sites: list[np.ndarray]) -> Study:
    """Divide a classification problem that has all its training records at one site."""
    (task,) = problem.build_tasks().values()
    metrics = PooledMetrics("multiclass", int(problem.sites[0][1].max()) + 1)
    task = replace(task, test_data=lambda: TensorDataset(*problem.test), metrics=metrics)
    return Study(divide_task(task, sites, by_class=True), task)


def build_diagnoses(options: Namespace, seed: int) -> Study:
    """Split each chapter by Dirichlet(α) among sites whose expected sizes span a factor of four."""
    splits = load_splits(options.cache / "diagnoses.pt")
    inputs, labels = splits["train"]
    rng = np.random.default_rng(seed)
    shares = rng.dirichlet(np.full(options.sites, options.alpha), NUM_CHAPTERS) * np.geomspace(4, 1, options.sites)
    shares /= shares.sum(1, keepdims=True)
    owners = np.array([rng.choice(options.sites, p=shares[label]) for label in labels.tolist()])
    problem = Problem(lambda: nn.Linear(inputs.shape[1], NUM_CHAPTERS), [splits["train"]], splits[options.split])
    return divide(problem, [np.flatnonzero(owners == site) for site in range(options.sites)])


def build_heart(_options: Namespace, seed: int) -> Study:
    """Return the four real hospitals. The seed selects their test patients."""
    return Study({name: heart_task(*split_patients(name, seed), expected_scaling()) for name in HOSPITALS})


@torch.no_grad()
def encode_images() -> tuple[Records, Records]:
    """Return the training and test images of ``private_robust.py``, as ResNet-18's features at 56 pixels."""
    import timm

    encoder = timm.create_model(RESNET, pretrained=True, num_classes=0).eval()

    def encode(split: Any) -> Records:
        images = torch.from_numpy(split.pixels_NP[:10000]).reshape(-1, 1, 28, 28)
        features = [encoder(enlarge(batch, 56)) for batch in images.split(50)]
        return torch.cat(features), torch.from_numpy(split.labels_N[:10000])

    data = load_images("fashion-mnist")
    return encode(data.train), encode(data.test)


def load_pretrained_images(cache: Path) -> Problem:
    """Return a linear head on the features, which are computed once."""
    if not cache.exists():
        torch.save(encode_images(), cache)
    training, test = torch.load(cache)
    return Problem(partial(nn.Linear, test[0].shape[1], 10), [training], test)


def build_robust(name: str, num_honest: int, options: Namespace, seed: int, *, attacked: bool = False) -> Study:
    """Return a setting of ``private_robust.py``, optionally with its adaptive attacker at ε = 2.

    The name "pretrained" gives the sites of "network" a pretrained model.
    """
    validates = options.split == "validation"
    if name == "pretrained":
        problem = load_pretrained_images(options.cache / "images.pt")
    else:
        problem = private_robust.load(name, Sources(options.notes, options.cache, validates), "")
    inputs, labels = problem.sites[0]
    dealt = private_robust.deal((torch.arange(len(labels)), labels), num_honest, seed, None)
    sites = [rows.numpy() for rows, _ in dealt]
    if validates and name != "notes":
        unused = np.setdiff1d(np.arange(len(labels)), np.concatenate(sites))
        problem = replace(problem, test=(inputs[unused], labels[unused]))
    study = divide(problem, sites)
    if not attacked:
        return study
    case = private_robust.Case(name, num_honest + 1, 1, 2, seed, "robust", "adaptive")
    attacker = private_robust.build_attacker(case, problem, list(study.sites.values()))
    return replace(study, epsilon=2, attackers={"attacker-0": eavesdrop(attacker, "attacker-0", seed)})


@torch.no_grad()
def encode_notes(folder: Path) -> tuple[Tensor, Tensor, Tensor, int]:
    """Return the last hidden states, the next tokens, their output weights and the number of training notes.

    The target is -1 for padding, and for a token that is not among the most frequent ones of the training notes.
    """
    import transformers

    from .notes_task import read_rows

    files = [read_rows(path, slice(None)) for path in find_files(folder)]
    model = transformers.AutoModel.from_pretrained(GPT)
    tokenizer = transformers.AutoTokenizer.from_pretrained(GPT)
    tokenizer.pad_token = tokenizer.eos_token
    texts = [note["note"] for notes in files for note in notes]
    tokens = tokenizer(texts, truncation=True, max_length=NUM_TOKENS, padding=True, return_tensors="pt").input_ids
    states = torch.cat([model(part[:, :-1]).last_hidden_state for part in tokens.split(64)])
    counts = tokens[: len(files[0]), 1:].flatten().bincount(minlength=len(tokenizer))
    counts[tokenizer.pad_token_id] = 0
    frequent = counts.topk(VOCABULARY).indices
    ranks = torch.full_like(counts, -1)
    ranks[frequent] = torch.arange(VOCABULARY)
    return states, ranks[tokens[:, 1:]], model.wte.weight[frequent], len(files[0])


def build_language(options: Namespace, seed: int) -> Study:
    """Train LoRA on the output layer of a language model, at five IID sites of unequal size."""
    import peft

    path = options.cache / "language.pt"
    if not path.exists():
        torch.save(encode_notes(options.notes), path)
    states, targets, weight, size = torch.load(path)
    rows = torch.arange(len(targets))[(targets >= 0).any(1)]
    training = rows[rows < size]
    test = rows[rows >= size]
    if options.split == "validation":
        test, training = training.tensor_split([len(training) // 5])
    scale = states[training].square().mean((0, 1)).sqrt()  # a few of GPT-2's features are far larger than the rest
    states = states / scale

    def build() -> nn.Module:
        head = nn.Linear(weight.shape[1], VOCABULARY, bias=False)
        head.weight.data = weight * scale
        config = peft.LoraConfig(r=8, lora_alpha=16, target_modules=["0"])
        return peft.inject_adapter_in_model(config, nn.Sequential(head))

    def compute_losses(model: nn.Module, batch: list[Tensor]) -> Tensor:
        inputs, tokens = batch
        losses = -model(inputs).log_softmax(2).gather(2, tokens.clamp(min=0)[..., None])[..., 0]
        return (losses * (tokens >= 0)).sum(1) / (tokens >= 0).sum(1)

    task = TorchTask(
        name="language",
        public_preprocessing=True,  # the data is public
        model=build,
        loss=lambda model, batch: compute_losses(model, batch).mean(),
        example_losses=compute_losses,
        train_data=partial(TensorDataset, states[training], targets[training]),
        test_data=partial(TensorDataset, states[test], targets[test]),
        equal_rows="patients",
    )
    sites = draw_sites(task, [int(share * len(training)) for share in SHARES], None, seed)
    return Study(divide_task(task, sites, by_class=False), task, metric="loss")


STUDIES: dict[str, Callable[[Namespace, int], Study]] = {
    "diagnoses": build_diagnoses,
    "heart": build_heart,
    "images": partial(build_robust, "network", 5),
    "pretrained-images": partial(build_robust, "pretrained", 5),
    "language": build_language,
    "attacked-notes": partial(build_robust, "notes", 4, attacked=True),
}
