"""Compare the automatic schedule without DP with pooled training, on the ordinary PyTorch programs.

foedus runs the quickstart's plan without [privacy] on four sites with 600, 400, 250 and 150 records. Each has a quarter
as many validation records. The reference is Adam on the pooled records, with the learning rate and the epoch that have
the lowest loss on the same validation records. "Share" is foedus's gain over a constant prediction, divided by the
reference's gain.

    python benchmarks/without_privacy.py --programs weibull packed-lstm --split validation
"""

from __future__ import annotations

import argparse
import json
import logging
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import foedus
from ordinary_models import HELD_OUT_SEEDS, SITE_SIZES, draw_held_out, draw_sites
from support.pooled import train_pooled
from support.programs import HELD_OUT, PROGRAMS
from support.programs.program import Program, seeded
from support.report import make_parser, make_row, print_json, print_table, table
from support.timing import machine
from torch.utils.data import DataLoader

LEARNING_RATES = (0.001, 0.01)


def draw_validation(program: Program) -> list[list[Any]]:
    return [program.draw(size // 4, 50 + number) for number, size in enumerate(SITE_SIZES)]


def score_pooled(program: Program) -> dict[str, float]:
    """Return the reference's score on each split."""
    examples, validation = ([one for site in draw(program) for one in site] for draw in (draw_sites, draw_validation))
    with seeded(0):
        batches = DataLoader(examples, 32, shuffle=True, collate_fn=program.collate)
        model = train_pooled(program.model, program.loss, batches, program.collate(validation), LEARNING_RATES)
    return {split: program.score(model, draw_held_out(program, split)) for split in HELD_OUT_SEEDS}


def load_pooled(program: Program, cache: Path | None) -> dict[str, float]:
    results = json.loads(cache.read_text()) if cache and cache.exists() else {}
    if program.name not in results:
        results[program.name] = score_pooled(program)
    if cache:
        cache.write_text(json.dumps(results))
    return results[program.name]


def measure(program: Program, options: argparse.Namespace) -> dict[str, Any]:
    tasks = {}
    for number, (examples, held_out) in enumerate(zip(draw_sites(program), draw_validation(program), strict=True)):
        batches = DataLoader(held_out, 256, collate_fn=program.collate)
        tasks[f"site-{number}"] = replace(program.task(examples), test_data=lambda batches=batches: batches)
    history = foedus.simulate(tasks, rounds="auto", protection="auto", aggregator=options.aggregator)
    examples = draw_held_out(program, options.split)
    score = program.score(tasks["site-0"].load_module(history.model), examples)
    constant, pooled = program.constant_score(examples), load_pooled(program, options.cache)[options.split]
    share = (score - constant) / (pooled - constant)
    return make_row(
        program.name, constant=constant, pooled=pooled, score=score, share=share, rounds=len(history.rounds)
    )


def format_row(row: dict[str, Any]) -> list[str]:
    return [row["name"], *(f"{row[key]:.3f}" for key in ("constant", "pooled", "score", "share")), str(row["rounds"])]


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument(
        "--programs", nargs="+", choices=PROGRAMS | HELD_OUT, default=list(PROGRAMS | HELD_OUT), metavar="NAME"
    )
    parser.add_argument("--split", choices=HELD_OUT_SEEDS, default="test", help="the records to score on")
    parser.add_argument("--aggregator", default="robust", help="the aggregation rule")
    parser.add_argument("--cache", type=Path, help="keep the reference's results in this JSON file")
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    rows = []
    for name in options.programs:
        rows.append(measure((PROGRAMS | HELD_OUT)[name], options))
        print(*format_row(rows[-1]), file=sys.stderr)
    header = ["Program", "Constant", "Pooled", "foedus", "Share", "Rounds"]
    print_table(options, table(header, [format_row(row) for row in rows]))
    if options.json:
        print_json("without_privacy", vars(options), machine(), rows)


if __name__ == "__main__":
    main()
