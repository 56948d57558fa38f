"""Compare automatic DP-SGD on ordinary PyTorch programs with a tuned reference.

foedus runs the quickstart's plan at ε = 8 on four sites with 600, 400, 250 and 150 records. The reference is the best
of 12 settings of DP-SGD and DP-Adam on the pooled records, with the sum of the four sites' noise. It is selected on a
validation set, at no privacy cost, and then trained three more times. Both are scored on a separate test set. "Share"
is foedus's gain over a constant prediction, divided by the reference's gain.

    python benchmarks/ordinary_models.py --programs weibull packed-lstm --seeds 3
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from pathlib import Path
from statistics import fmean
from typing import Any

import foedus
from foedus.errors import FoedusError
from support.programs import HELD_OUT, PROGRAMS, reference
from support.programs.program import Program, seeded
from support.report import make_parser, make_row, print_json, print_table, publish, table
from support.timing import machine

PLAN = {"protection": "auto", "aggregator": {"name": "robust"}, "privacy": {"target_epsilon": reference.EPSILON}}
SITE_SIZES = (600, 400, 250, 150)
HELD_OUT_SIZE = 2000
HELD_OUT_SEEDS = {"validation": 100, "test": 200}
REFERENCE_SEEDS = (1, 2, 3)


def draw_sites(program: Program) -> list[list[Any]]:
    return [program.draw(size, seed) for seed, size in enumerate(SITE_SIZES)]


def draw_held_out(program: Program, split: str) -> list[Any]:
    return program.draw(HELD_OUT_SIZE, HELD_OUT_SEEDS[split])


def tune_reference(program: Program, steps: int) -> dict[str, Any]:
    """Return the best setting of the grid with its mean scores, and the validation score of every setting."""
    program = reference.adapt(program)
    sites = draw_sites(program)
    held_out = {split: draw_held_out(program, split) for split in HELD_OUT_SEEDS}

    def train(optimizer: str, learning_rate: float, seed: int) -> Any:
        with seeded(seed):
            return reference.train(program, sites, optimizer, learning_rate, steps)

    grid = [
        (program.score(train(optimizer, rate, 0), held_out["validation"]), optimizer, rate)
        for optimizer, rates in reference.LEARNING_RATES.items()
        for rate in rates
    ]
    _, optimizer, rate = max(grid)
    models = [train(optimizer, rate, seed) for seed in REFERENCE_SEEDS]
    scores = {split: fmean(program.score(model, examples) for model in models) for split, examples in held_out.items()}
    return scores | {"optimizer": optimizer, "learning_rate": rate, "steps": steps, "grid": grid}


def load_reference(program: Program, steps: int, cache: Path | None) -> dict[str, Any]:
    if cache is None:
        return tune_reference(program, steps)
    results = json.loads(cache.read_text()) if cache.exists() else {}
    if results.get(program.name, {}).get("steps") != steps:
        results[program.name] = tune_reference(program, steps)
        cache.write_text(json.dumps(results))
    return results[program.name]


def simulate(program: Program, seed: int, rounds: int | None = None) -> Any:
    """Return the model that foedus trains."""
    tasks = {f"site-{number}": program.task(site) for number, site in enumerate(draw_sites(program), 1)}
    plan = PLAN | {"name": program.name, "task": program.name}
    if rounds:
        plan["rounds"] = rounds
    return tasks["site-1"].load_module(foedus.simulate(tasks, plan, seed=seed).model)


def measure(program: Program, options: argparse.Namespace) -> dict[str, Any]:
    examples = draw_held_out(program, options.split)
    constant = program.constant_score(examples)
    best = load_reference(program, options.reference_steps, options.cache)[options.split]
    row = make_row(program.name, metric=program.metric.name, constant=constant, reference=best)
    if not options.seeds:
        return row
    start = time.process_time()
    try:
        scores = [program.score(simulate(program, seed, options.rounds), examples) for seed in range(options.seeds)]
    except FoedusError as error:
        return row | {"error": f"{type(error).__name__}: {error}"}
    row |= {"seconds": (time.process_time() - start) / options.seeds, "scores": scores, "score": fmean(scores)}
    if best > constant:
        row["share"] = (row["score"] - constant) / (best - constant)
    return row


def format_row(row: dict[str, Any]) -> list[str]:
    figures = [f"{row[key]:.2f}" if key in row else "" for key in ("constant", "reference", "score", "share")]
    return [row["name"], row["metric"], *figures]


def summarise(rows: list[dict[str, Any]]) -> str:
    """Format the range of the shares, over the programs that have one."""
    shares = [row["share"] for row in rows if "share" in row]
    ends = [f"{end(shares):.2f}" if shares else "" for end in (min, max)]
    return table(["Programs scored", "Lowest share", "Highest share"], [[str(len(shares)), *ends]])


def main() -> None:
    parser = make_parser(__doc__, page=True)
    parser.add_argument("--programs", nargs="+", metavar="NAME", help="run only these programs")
    parser.add_argument("--held-out", action="store_true", help="use the five programs reserved for evaluation")
    parser.add_argument("--seeds", type=int, default=1, help="runs of foedus per program; 0 runs only the reference")
    parser.add_argument("--split", choices=HELD_OUT_SEEDS, default="test", help="the records to score on")
    parser.add_argument("--rounds", type=int, help="state the rounds in the plan")
    parser.add_argument("--reference-steps", type=int, default=reference.STEPS)
    parser.add_argument("--cache", type=Path, help="keep the reference's results in this JSON file")
    options = parser.parse_args()
    programs = HELD_OUT if options.held_out else PROGRAMS
    options.programs = options.programs or list(programs)
    if set(options.programs) - set(programs):
        parser.error(f"argument --programs: choose from {', '.join(programs)}")
    rows = []
    for name in options.programs:
        rows.append(measure(programs[name], options))
        print(*format_row(rows[-1]), rows[-1].get("error", ""), file=sys.stderr)
    header = ["Program", "Metric", "Constant", "Reference", "foedus", "Share"]
    details = table(header, [format_row(row) for row in rows])
    if options.held_out:
        publish(options, "held-out-models", details)
    else:
        print_table(options, details)
        publish(options, "ordinary-models", summarise(rows))
    if options.json:
        print_json("ordinary_models", vars(options), machine(), rows)


if __name__ == "__main__":
    main()
