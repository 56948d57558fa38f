"""Train programs from common recipes with the default plan, and count the objections of their local trials.

Four sites have 600, 400, 250 and 150 records. "Ordinary" is 500 steps of Adam on the pooled records, without privacy.
"Share" is the study's gain over a constant prediction, divided by that of ordinary training. Each trial runs at the
largest site, on newly drawn records.

    python benchmarks/local_trial.py --programs tied-weights --trials 5
"""

from __future__ import annotations

import argparse
import sys
import time
from typing import Any

import torch
from foedus.client_sdk.trainer.local_trial import try_plan
from foedus.errors import FoedusError
from foedus.plan import Plan
from foedus.planning.resolver import resolve
from ordinary_models import SITE_SIZES, draw_held_out, draw_sites, simulate
from support.programs import RECIPES
from support.programs.program import Program, seeded
from support.report import make_parser, make_row, print_json, publish, table
from support.timing import machine

STEPS, BATCH_SIZE = 500, 32


def train_ordinarily(program: Program) -> torch.nn.Module:
    examples = [example for site in draw_sites(program) for example in site]
    with seeded(1):
        model = program.model().train()
        optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
        for rows in torch.randint(len(examples), (STEPS, BATCH_SIZE)).tolist():
            optimizer.zero_grad()
            program.loss(model, program.collate([examples[row] for row in rows])).backward()
            optimizer.step()
    return model


def run_study(program: Program) -> dict[str, Any]:
    examples = draw_held_out(program, "test")
    constant, ordinary = program.constant_score(examples), program.score(train_ordinarily(program), examples)
    try:
        score = program.score(simulate(program, seed=0), examples)
    except FoedusError as error:
        return {"ordinary": ordinary, "error": f"{type(error).__name__}: {error}"}
    share = {"share": (score - constant) / (ordinary - constant)} if ordinary > constant else {}
    return {"ordinary": ordinary, "score": score, **share}


def run_trial(program: Program, seed: int) -> dict[str, Any]:
    task = program.task(program.draw(SITE_SIZES[0], 10 + seed))
    plan = resolve(Plan(name=task.name, task=task.name), len(SITE_SIZES), task.initial(0).layout).plan
    start = time.process_time()
    result = try_plan(task, plan, len(SITE_SIZES))
    seconds = time.process_time() - start
    return {"share": result.share, "objects": result.objects, "text": result.text, "seconds": seconds}


def measure(program: Program, options: argparse.Namespace) -> dict[str, Any]:
    trials = [run_trial(program, seed) for seed in range(options.trials)]
    study = {} if options.only_trials else run_study(program)
    return make_row(program.name, metric=program.metric.name, trials=trials, **study)


def format_row(row: dict[str, Any]) -> list[str]:
    figures = [f"{row[key]:.2f}" if key in row else "" for key in ("ordinary", "score", "share")]
    if "error" in row:
        figures[1] = "refused"
    trials = row["trials"]
    counts = sum(one["share"] is not None for one in trials), sum(one["objects"] for one in trials)
    return [row["name"], row["metric"], *figures, *map(str, counts)]


def main() -> None:
    parser = make_parser(__doc__, page=True)
    parser.add_argument("--programs", nargs="+", choices=RECIPES, default=list(RECIPES), metavar="NAME")
    parser.add_argument("--trials", type=int, default=5, help="local trials per program")
    parser.add_argument("--only-trials", action="store_true", help="run no study")
    options = parser.parse_args()
    rows = []
    for name in options.programs:
        rows.append(measure(RECIPES[name], options))
        print(rows[-1], file=sys.stderr, flush=True)
    header = ["Program", "Metric", "Ordinary", "foedus", "Share", "Trials with a figure", "Objections"]
    publish(options, "recipes", table(header, [format_row(row) for row in rows]))
    if options.json:
        print_json("local_trial", vars(options), machine(), rows)


if __name__ == "__main__":
    main()
