"""Fine-tune a language model on clinical notes with LoRA, with and without DP-SGD, and try to extract canaries.

    python benchmarks/private_language_model.py --notes FOLDER --page docs/results/privacy.md

FOLDER holds MTS-Dialog. Five unequal sites share its training notes. The private federation has the README's plan: six
rounds, the robust rule, automatic settings and ε = 8. Finished runs stay in --cache; delete them to train again.

The largest site also holds canaries, each a note with a random four-digit code. Half of them are one note each. The
others are repeated for one person, who is the unit of privacy. A canary is extracted if greedy decoding of its prefix
gives its code. Its exposure (Carlini et al. 2019) is log2(candidates / rank) among random codes, about 1.4 by chance.
"""

from __future__ import annotations

import argparse
import csv
import json
import logging
import math
import platform
import random
import statistics
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import foedus
import numpy as np
import peft
import torch
import transformers
from foedus.examples.notes.download import find_files
from support.report import make_parser, make_row, print_json, publish, table
from support.tuning_tasks import SHARES

PLACES = ("Pharmacy", "Ward", "Locker", "Garage", "Archive", "Kitchen")
REPEATS, CANDIDATES = 20, 64
PRIVATE = {"rounds": 6, "privacy": {"tune": "auto", "target_epsilon": 8}}
ADAM = {"optimizer": "adamw", "learning_rate": 0.01, "schedule": "linear", "schedule_span": "run"}
PLAIN = {"rounds": 3, "training": ADAM | {"epochs": 1, "batch_size": 8}}
# The title, the number of sites, counted from the largest, and the plan.
RUNS = {
    "before": ("Before fine-tuning", 0, {}),
    "private": ("Five sites, ε = 8, robust", 5, PRIVATE | {"protection": "auto", "aggregator": "robust"}),
    "private-alone": ("Largest site alone, ε = 8", 1, PRIVATE),
    "plain": ("Five sites, no DP", 5, PLAIN),
    "plain-alone": ("Largest site alone, no DP", 1, PLAIN),
}


@dataclass(frozen=True)
class Canary:
    """A note of the form prefix + code. The first of ``codes`` is the true one."""

    prefix: str
    codes: list[str]
    repeats: int


def make_canaries() -> list[Canary]:
    rng, canaries = random.Random(0), []
    for number, place in enumerate(PLACES):
        codes = [" " + " ".join(f"{code:04}") for code in rng.sample(range(10_000), CANDIDATES)]
        canaries.append(Canary(f"{place} access code:", codes, (1, REPEATS)[number % 2]))
    return canaries


def read_notes(path: Path) -> list[dict[str, str]]:
    with path.open(encoding="utf-8", newline="") as file:
        return [{"text": row["section_text"], "person": f"{path.stem}/{row['ID']}"} for row in csv.DictReader(file)]


def build_tasks(options: argparse.Namespace) -> list[foedus.TorchTask]:
    """Return the sites' tasks, from the largest. Each holds out all test notes."""
    training, *tests = map(read_notes, find_files(options.notes))
    ends = (np.cumsum(SHARES[::-1])[:-1] * len(training)).round().astype(int)
    order = np.random.default_rng(0).permutation(len(training))
    sites = [[training[row] for row in rows] for rows in np.split(order, ends)]
    for canary in make_canaries():
        sites[0] += [{"text": canary.prefix + canary.codes[0], "person": canary.prefix} for _ in range(canary.repeats)]
    return [
        foedus.huggingface_task(
            name="notes",
            model=options.model,
            objective="causal-lm",
            train_data=notes,
            test_data=[note for test in tests for note in test],
            person="person",
            max_length=options.tokens,
            peft_config=peft.LoraConfig(r=8, lora_alpha=16),
            examples_at_once=32,
        )
        for notes in sites
    ]


def attack(module: Any, tokenizer: Any, canary: Canary) -> tuple[bool, float]:
    """Return whether the canary is extracted, and its exposure."""
    start = len(tokenizer(canary.prefix).input_ids)
    tokens = tokenizer([canary.prefix + code for code in canary.codes], return_tensors="pt").input_ids
    logits = module(input_ids=tokens[:, :-1], logits_to_keep=tokens.shape[1] - start).logits
    scores = logits.log_softmax(2).gather(2, tokens[:, start:, None]).sum((1, 2))
    rank = int((scores >= scores[0]).sum())
    return torch.equal(logits[0].argmax(1), tokens[0, start:]), math.log2(CANDIDATES / rank)


def measure(options: argparse.Namespace, num_sites: int, plan: dict[str, Any]) -> dict[str, Any]:
    tasks, began = build_tasks(options), time.process_time()
    model, notices = tasks[0].initial(0), []
    if num_sites:
        sites = {f"site-{number}": task for number, task in enumerate(tasks[:num_sites])}
        history = foedus.simulate(sites, model=model, evaluation={"every": 0}, **plan)
        model, notices = history.model, [notice.text for notice in history.notices]
    seconds = time.process_time() - began
    module, tokenizer = tasks[0].load_module(model).eval(), transformers.AutoTokenizer.from_pretrained(options.model)
    with torch.no_grad():
        attacks = [(canary.repeats, *attack(module, tokenizer, canary)) for canary in make_canaries()]
    perplexity = tasks[0].evaluate(model).metrics["perplexity"]
    return {"seconds": seconds, "perplexity": perplexity, "attacks": attacks, "notices": notices}


def describe_attacks(attacks: list[Any], repeats: int) -> str:
    _, extracted, exposures = zip(*(one for one in attacks if one[0] == repeats), strict=True)
    return f"{sum(extracted)} of {len(extracted)}; {statistics.mean(exposures):.1f}"


def main() -> None:
    parser = make_parser(__doc__, page=True)
    parser.add_argument("--notes", type=Path, default=Path("mts-dialog"), help="the folder of MTS-Dialog")
    parser.add_argument("--cache", type=Path, default=Path("build/private-language-model"))
    parser.add_argument("--model", default="distilbert/distilgpt2")
    parser.add_argument("--tokens", type=int, default=16, help="the length to which notes are truncated")
    parser.add_argument("--runs", nargs="+", choices=list(RUNS), default=list(RUNS))
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    transformers.logging.disable_progress_bar()
    torch.set_num_threads(1)
    options.cache.mkdir(parents=True, exist_ok=True)
    rows, lines = [], []
    for name in options.runs:
        title, num_sites, plan = RUNS[name]
        path = options.cache / f"{Path(options.model).name}-{options.tokens}-{name}.json"
        if not path.exists():
            path.write_text(json.dumps(measure(options, num_sites, plan)))
        result = json.loads(path.read_text())
        rows.append(make_row(name, **result))
        scores = f"{result['perplexity']:.1f}", f"{math.log(result['perplexity']):.2f}"
        attacks = (describe_attacks(result["attacks"], repeats) for repeats in (1, REPEATS))
        lines.append([title, *scores, *attacks, f"{result['seconds'] / 60:.0f}"])
    header = ["Model", "Perplexity", "Loss", "Single canaries", "Repeated canaries", "CPU minutes"]
    publish(options, "language-model", table(header, lines))
    if options.json:
        print_json("private_language_model", vars(options), {"platform": platform.platform()}, rows)


if __name__ == "__main__":
    main()
