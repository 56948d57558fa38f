"""Benchmark whole protected rounds against plain rounds with the same rule.

    python benchmarks/secure_rounds.py [--rules mean trimmed-mean] [--mb 25] [--rounds 4] [--json]
    python benchmarks/secure_rounds.py --page docs/results/secure-aggregation.md

The server and five sites run as processes with mutual TLS and default settings. The task does no training: it returns
a normally distributed update. The mean runs under masks, and with homomorphic encryption if TenSEAL is installed. The
robust rules run on the committee with f = 1, and its members exchange all messages through the server's relay. Times
leave out the first round, which includes connecting. Uploads include the members' shares of the result.

Flower's SecAgg+ is measured against Flower's plain round, if this environment or that of `make flower` has it.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator
from typing import Any

from foedus.core.extras import can_encrypt
from foedus.plan import Protection
from support.flower import time_flower_rounds
from support.report import make_parser, make_row, print_json, publish, table
from support.rounds import time_foedus_rounds
from support.timing import machine

RULES = ("mean", "trimmed-mean", "multi-krum", "geometric-median")
FLOWER_ROUNDS = 2  # its rounds are long, and mostly wait for fixed polling intervals

# Heading, key and format of each column.
COLUMNS = (
    ("Plain round", "limit_seconds", "{:.1f} s"),
    ("Protected round", "seconds", "{:.1f} s"),
    ("Time / plain", "ratio_to_limit", "{:.1f}"),
    ("Upload / plain", "upload_ratio", "{:.2f}"),
    ("Relayed per round", "relayed_mb", "{:,.0f} MB"),
    ("Peak memory, site", "peak_mb", "{:.0f} MB"),
    ("Peak memory, server", "server_peak_mb", "{:.0f} MB"),
)


def main() -> None:
    """Run the benchmark and print the results."""
    parser = make_parser(__doc__, page=True)
    parser.add_argument("--rules", nargs="*", default=RULES, help="aggregation rules")
    parser.add_argument("--sites", type=int, default=5, help="number of sites")
    parser.add_argument("--mb", type=float, default=25.0, help="model size in MB")
    parser.add_argument("--rounds", type=int, default=4, help="rounds per committee run; at least 2")
    parser.add_argument("--without-peers", action="store_true", help="skip Flower")
    options = parser.parse_args()
    if options.rounds < 2:
        parser.error(f"--rounds is {options.rounds}, expected 2 or more because the first round is not timed")
    rows = []
    for row in measure(options):
        print(f"{row['name']}: {row['seconds']:.2f} s, plain {row['limit_seconds']:.2f} s", file=sys.stderr, flush=True)
        rows.append(row)
    text = table(
        ["", *(heading for heading, _, _ in COLUMNS)],
        [[row["name"], *(form.format(row[key]) if row.get(key) else "" for _, key, form in COLUMNS)] for row in rows],
    )
    publish(options, "rounds", text)
    if options.json:
        params = {name: getattr(options, name) for name in ("rules", "sites", "mb", "rounds")}
        print_json("secure_rounds", params, machine(), rows)


def measure(options: argparse.Namespace) -> Iterator[dict[str, Any]]:
    """Yield a row for each rule, and then Flower's."""
    for rule in options.rules:
        yield measure_rule(rule, options.sites, options.mb, options.rounds)
        if rule == "mean" and can_encrypt():
            yield measure_rule(rule, options.sites, options.mb, options.rounds, "homomorphic")
    if options.without_peers:
        return
    plain = time_flower_rounds(options.sites, options.mb, FLOWER_ROUNDS)
    protected = plain and time_flower_rounds(options.sites, options.mb, FLOWER_ROUNDS, secagg=True)
    if plain and protected:
        seconds, limit = protected["s_per_round"], plain["s_per_round"]
        yield make_row("Flower, SecAgg+", seconds, limit, server_peak_mb=protected["both_peak_mb"])
    else:
        print("Flower is missing or its run failed. `make flower` installs it.", file=sys.stderr)


def measure_rule(rule: str, sites: int, mb: float, rounds: int, protection: Protection | None = None) -> dict[str, Any]:
    """Run a plain and a protected federation, and compare their rounds."""
    protection = protection or ("masks" if rule == "mean" else "committee")
    rounds *= 3 if protection == "masks" else 1  # a few short rounds vary too much
    plain = time_foedus_rounds(sites, mb, 2 * rounds, rule=rule)  # short rounds need more samples
    protected = time_foedus_rounds(sites, mb, rounds, protection, rule=rule)
    plain_bytes = (plain.first_upload_bytes + (2 * rounds - 1) * plain.upload_bytes) / (2 * rounds)
    return make_row(
        f"`{rule}`, {protection}",
        protected.median,
        plain.median,
        cpu_seconds=protected.cpu_seconds,
        limit_cpu_seconds=plain.cpu_seconds,
        cpu_ratio_to_limit=protected.cpu_seconds / plain.cpu_seconds,
        first_upload_ratio=protected.first_upload_bytes / plain_bytes,
        upload_ratio=protected.upload_bytes / plain_bytes,
        relayed_mb=protected.relayed_bytes / 1e6,
        peak_mb=protected.site_peak_mb,
        server_peak_mb=protected.peak_mb,
    )


if __name__ == "__main__":
    main()
