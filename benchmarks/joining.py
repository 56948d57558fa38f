"""Compare a private, robust federation with each hospital training alone, and with pooled training.

    python benchmarks/joining.py

The model is a linear head on frozen MiniLM sentence embeddings, and predicts the chapter of an ICD-10-CM diagnosis.
Each seed divides the diagnoses among simulated hospitals, whose expected sizes span a factor of four.

The baselines are logistic regressions without privacy. For each case mix, they choose on the validation split their L2
penalty and whether to correct for label shift. A hospital's own case mix weights each chapter's recall by the chapter's
share of its training set.
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path

import foedus
import numpy as np
import torch
import transformers
from foedus.examples.hundred.data import NUM_CHAPTERS, Diagnosis, load_diagnoses
from safetensors.torch import load_file
from sklearn.linear_model import LogisticRegression
from support.report import make_parser, make_row, print_json, publish, table
from support.timing import machine
from support.tuning_tasks import MINILM, Problem, Records
from torch import Tensor, nn

PLAN = {
    "protection": "auto",
    "aggregator": {"name": "robust"},
    "privacy": {"tune": "auto", "target_epsilon": 8},
}
INVERSE_PENALTIES = (0.3, 1, 3, 10, 30, 100, 300)

Head = tuple[Tensor, Tensor]  # weight and bias


@torch.no_grad()
def embed(diagnoses: list[Diagnosis]) -> Records:
    """Return the sentence embeddings and the chapters."""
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


def divide(records: Records, num_sites: int, alpha: float, seed: int) -> list[Records]:
    """Split each chapter by Dirichlet(α) among sites of unequal size."""
    rng, (inputs, labels) = np.random.default_rng(seed), records
    shares = rng.dirichlet(np.full(num_sites, alpha), NUM_CHAPTERS) * np.geomspace(4, 1, num_sites)
    shares /= shares.sum(1, keepdims=True)
    owners = torch.tensor([rng.choice(num_sites, p=shares[label]) for label in labels.tolist()])
    return [(inputs[owners == site], labels[owners == site]) for site in range(num_sites)]


def count_chapters(records: Records) -> Tensor:
    """Return the case mix: the number of records in each chapter."""
    return records[1].bincount(minlength=NUM_CHAPTERS)


def score(head: Head, records: Records, mix: Tensor) -> float:
    """Return the accuracy on records that are reweighted to a case mix."""
    inputs, labels = records
    weights = mix[labels] / count_chapters(records)[labels]
    is_correct = nn.functional.linear(inputs, *head).argmax(1) == labels
    return float(weights[is_correct].sum() / weights.sum())


def shift_prior(head: Head, source: Tensor, target: Tensor) -> Head:
    """Correct the bias for the label shift between two case mixes."""
    weight, bias = head
    return weight, bias + target.log1p() - source.log1p()


def train_baselines(records: Records, validation: Records, mixes: list[Tensor]) -> list[Head]:
    """Return, for each case mix, the logistic regression with the best validation accuracy."""
    inputs, labels = records
    regression, heads = LogisticRegression(max_iter=1000, warm_start=True), []
    for inverse_penalty in INVERSE_PENALTIES:
        regression.set_params(C=inverse_penalty).fit(inputs.numpy(), labels.numpy())
        weight, bias = torch.zeros(NUM_CHAPTERS, inputs.shape[1]), torch.full((NUM_CHAPTERS,), -torch.inf)
        weight[regression.classes_] = torch.tensor(regression.coef_).float()
        bias[regression.classes_] = torch.tensor(regression.intercept_).float()
        heads.append((weight, bias))

    def select(mix: Tensor) -> Head:
        shifted = [shift_prior(head, count_chapters(records), mix) for head in heads]
        return max(heads + shifted, key=lambda head: score(head, validation, mix))

    return [select(mix) for mix in mixes]


def train_federated(problem: Problem) -> Head:
    """Run the plan on a local server and sites, and return the last model."""
    tasks = problem.build_tasks()
    with foedus.local_federation(tasks) as federation, tempfile.TemporaryDirectory() as folder:
        client, path = federation.client, Path(folder) / "model.safetensors"
        run = client.wait(client.submit(PLAN, tasks["site-0"]))
        if run.state != "finished":
            raise SystemExit(f"the run is {run.state}: {run.reason}")
        client.fetch(run, "last", path)
        tensors = load_file(path)
    return tensors["weight"], tensors["bias"]


def measure(splits: dict[str, Records], sites: list[Records], test: Records) -> dict[str, list[tuple[float, float]]]:
    """Return, by kind of training, each site's accuracy on all test records and on its own case mix."""
    validation, mixes = splits["validation"], [count_chapters(site) for site in sites]
    overall = count_chapters(splits["train"])
    federated = train_federated(Problem(lambda: nn.Linear(test[0].shape[1], NUM_CHAPTERS), sites, test))
    pooled, *pooled_by_site = train_baselines(splits["train"], validation, [overall, *mixes])
    heads = {
        "alone": [train_baselines(site, validation, [overall, count_chapters(site)]) for site in sites],
        "federated": [(federated, federated)] * len(sites),
        "corrected": [(federated, shift_prior(federated, overall, mix)) for mix in mixes],
        "pooled": [(pooled, own) for own in pooled_by_site],
    }
    return {
        name: [
            (score(general, test, count_chapters(test)), score(own, test, mix))
            for (general, own), mix in zip(pairs, mixes, strict=True)
        ]
        for name, pairs in heads.items()
    }


def format_table(runs: list[dict]) -> str:
    """Format the mean and the range over the seeds."""

    def summarise(name: str, column: int, over_sites=np.mean) -> str:
        values = [100 * over_sites([site[column] for site in run[name]]) for run in runs]
        return f"{np.mean(values):.1f} ({min(values):.1f}–{max(values):.1f})"

    lines = [
        ["Average hospital alone, no DP", summarise("alone", 0), summarise("alone", 1)],
        ["Best hospital alone, no DP", summarise("alone", 0, np.max), ""],
        ["Federation, ε = 8", summarise("federated", 0), summarise("federated", 1)],
        ["Federation, corrected for label shift", "", summarise("corrected", 1)],
        ["Pooled, no DP", summarise("pooled", 0), summarise("pooled", 1)],
    ]
    return table(("Accuracy, %", "All diagnoses", "Own case mix"), lines)


def parse_arguments() -> argparse.Namespace:
    parser = make_parser(__doc__, page=True)
    parser.add_argument("--sites", type=int, default=8, help="number of hospitals")
    parser.add_argument("--alpha", type=float, default=0.5, help="Dirichlet concentration; 1000 is close to IID")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3, 4, 5], help="seeds of the partition")
    parser.add_argument("--split", choices=("validation", "test"), default="test", help="split to report")
    parser.add_argument("--cache", type=Path, default=Path("build/joining.pt"), help="file for the embeddings")
    return parser.parse_args()


def main() -> None:
    arguments = parse_arguments()
    splits, runs = load_splits(arguments.cache), []
    for seed in arguments.seeds:
        sites = divide(splits["train"], arguments.sites, arguments.alpha, seed)
        accuracies = measure(splits, sites, splits[arguments.split])
        runs.append(make_row(f"seed {seed}", sizes=[len(labels) for _, labels in sites], **accuracies))
    publish(arguments, "joining", format_table(runs))
    if arguments.json:
        print_json("joining", vars(arguments), machine(), runs)


if __name__ == "__main__":
    main()
