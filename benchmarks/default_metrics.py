"""Measure the error of the private metrics that sites with a budget send by default.

    python benchmarks/default_metrics.py --draws 40

Four sites hold out 100, 200, 400 and 600 people with one example each, 30% of them positive. The scores are synthetic
and calibrated, with an AUC of about 0.85. The sites' and the server's own code compute both the private and the exact
metrics of the last evaluation. The table shows the mean and the standard deviation of the difference.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from foedus import ArrayTask, PooledMetrics
from foedus.client_sdk.rounds.evaluation import evaluate_task
from foedus.client_sdk.rounds.private_metrics import add_default_privacy
from foedus.client_sdk.task import Measurement
from foedus.plan import Evaluation, EvaluationPrivacy, Plan
from foedus.privacy.evaluation import allot_noise
from foedus.server.rounds.pooling.outcome import combine_reports
from foedus.server.rounds.pooling.private import combine_private
from support.report import make_parser, make_row, print_json, publish, table
from support.timing import machine

SIZES = (100, 200, 400, 600)
SETTINGS = ((6, 1, 8.0), (30, 1, 2.0))  # rounds, evaluation.every and ε
RULES = {"median": {"name": "median"}, "mean": {"name": "mean"}}
NAMES = ("loss", "accuracy", "auc")
POOLED = PooledMetrics("binary")


def build_site(rng: np.random.Generator, size: int) -> ArrayTask:
    """Return a task whose predictions do not depend on the model."""
    labels_N = rng.random(size) < 0.3
    logits_N = 1.5 * (rng.normal(size=size) + 1.5 * labels_N - 0.75) + np.log(0.3 / 0.7)
    losses_N = np.logaddexp(0, np.where(labels_N, -logits_N, logits_N))

    def measure(rows: slice) -> Any:
        return {"loss": losses_N[rows].mean()} | POOLED.compute(logits_N[rows], labels_N[rows])

    people = [[measure(slice(row, row + 1))] for row in range(size)]
    return ArrayTask(
        name="scores",
        initial=lambda _seed: {"w": np.zeros(1, np.float32)},
        train=lambda arrays, _job: (arrays, 0),
        evaluate=lambda _arrays: (size, measure(slice(None))),
        evaluate_people=lambda _arrays: people,
        pooled_metrics=POOLED,
    )


def combine(rule: str, results: Sequence[Measurement]) -> dict[str, float]:
    """Return the run's metrics under an aggregation rule."""
    plan = Plan.model_validate(
        {"name": "scores", "task": "scores", "rounds": 1, "training": {"steps": 1}, "aggregator": RULES[rule]}
    )
    reports = [(str(site), one.num_examples, one.metrics) for site, one in enumerate(results)]
    counts = {str(site): one.counts for site, one in enumerate(results)}
    if not results[0].privacy_json:
        return combine_reports(plan, 1, reports, counts).metrics
    choices = {str(site): EvaluationPrivacy.model_validate_json(one.privacy_json) for site, one in enumerate(results)}
    return combine_private(plan, 1, choices, reports, counts).metrics


def measure_errors(num_draws: int) -> list[list[str]]:
    """Return the exact metrics, and the errors for each setting and rule."""
    rng = np.random.default_rng(0)
    tasks = [build_site(rng, size) for size in SIZES]
    model = tasks[0].initial(0)
    exact = {rule: combine(rule, [evaluate_task(task, model, None, 1) for task in tasks]) for rule in RULES}
    lines = [["exact", "", rule, *(f"{exact[rule][name]:.3f}" for name in NAMES)] for rule in RULES]
    for rounds, every, epsilon in SETTINGS:
        default = add_default_privacy(Evaluation(favour_last=True), every, epsilon, 1e-5)
        evaluation = allot_noise(default, rounds, rounds, is_final=True)
        draws = [
            [evaluate_task(task, model, evaluation, rounds, is_default=True, is_final=True) for task in tasks]
            for _ in range(num_draws)
        ]
        for rule in RULES:
            found = [combine(rule, results) for results in draws]
            errors = [[one[name] - exact[rule][name] for one in found if name in one] for name in NAMES]
            cells = [f"{np.mean(one):+.3f} ± {np.std(one):.3f}" if one else "not sent" for one in errors]
            lines.append([f"{epsilon:g}", str(rounds // every), rule, *cells])
    return lines


def main() -> None:
    parser = make_parser(__doc__, page=True)
    parser.add_argument("--draws", type=int, default=40, help="draws of the noise")
    arguments = parser.parse_args()
    lines = measure_errors(arguments.draws)
    publish(arguments, "default-metrics", table(("ε", "Evaluations", "Over sites", "Loss", "Accuracy", "AUC"), lines))
    if arguments.json:
        print_json("default_metrics", {"draws": arguments.draws}, machine(), [make_row("errors", table=lines)])


if __name__ == "__main__":
    main()
