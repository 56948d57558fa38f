"""Benchmark secure aggregation: the CPU time of each step, and upload sizes. secure_rounds.py times whole rounds.

    python benchmarks/secure.py [--n 20] [--d 1e6] [--only masks|committee] [--json]

Steps are timed in median CPU seconds, interleaved with Flower's SecAgg+ primitives and with these baselines:

- masks: expand and add the same number of AES-256-CTR keystreams;
- masked upload: also draw the rounding randomness and hash the vector once;
- server sum: also read every masked vector;
- upload size: a plain float32 update.

The "committee" rows give the costs of the busiest member in both stages of a round, with f = 1. Their baseline is a
plain numpy implementation of the same protocol, in threads. Figures "with links" come from four member processes, and
include encryption and local sockets. Memory is also measured at 10 times --d, and growth at a tenth of it.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import statistics
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import numpy.typing as npt
from foedus.privacy.secagg.client.join import join
from foedus.privacy.secagg.client.masking import mask
from foedus.privacy.secagg.client.state_machine import receive
from foedus.privacy.secagg.crypto.prg import KEYSTREAM_BYTES, Keystream, apply_masks, make_keystream_buffer
from foedus.privacy.secagg.server.state_machine import MaskingPhase
from foedus.privacy.secagg.server.unmasking import RecoveredMasks, recover_masks, unmask_sum
from foedus.privacy.secrets import Secret
from support.committee import SITES, measure_committee
from support.flower_secagg import flower_workloads
from support.processes import run_isolated
from support.report import make_parser, make_row, print_json
from support.secagg_session import (
    Session,
    count_upload_bytes,
    make_group,
    masked_state,
    record_session,
    time_server_phases,
)
from support.timing import Timing, Workload, machine, peak_mb, time_interleaved

DROPOUTS = 3  # sites that drop out after sharing their keys

Rows = list[dict[str, Any]]


def main() -> None:
    """Run the benchmark and print the results."""
    parser = make_parser(__doc__)
    parser.add_argument("--n", type=int, default=20, help="sites for the step timings; at least 6")
    parser.add_argument("--d", type=lambda text: int(float(text)), default=10**6, help="parameters per update")
    parser.add_argument("--repeats", type=int, default=5, help="number of measurements")
    parser.add_argument("--without-peers", action="store_true", help="skip other libraries")
    parser.add_argument("--only", choices=("masks", "committee"), help="run one part")
    parser.add_argument("--growth", type=int, nargs="*", default=[7, 20, 100], help="sites for the committee's growth")
    options = parser.parse_args()
    if options.n < 6:
        parser.error(f"--n is {options.n}, expected 6 or more to tolerate 20% colluding sites")
    if min(options.growth, default=SITES) < SITES:
        parser.error(f"--growth includes {min(options.growth)}, but Bulyan needs {SITES} or more sites")
    if options.json:
        names = ("n", "d", "repeats", "only", "growth")
        print_json("secure", {name: getattr(options, name) for name in names}, machine(), list(_measure(options)))
        return
    for row in _measure(options):
        print(format_row(row), flush=True)


def _measure(options: argparse.Namespace) -> Iterator[dict[str, Any]]:
    if options.only != "committee":
        yield from run_isolated(measure_steps, options.n, options.d, options.repeats, not options.without_peers)
    if options.only != "masks":
        yield from measure_committee(options.d, options.repeats, options.growth)


def measure_steps(n: int, d: int, repeats: int, with_peers: bool) -> Rows:
    """Time each protocol step and measure the upload size."""
    update_D = np.random.default_rng(0).normal(size=d).astype(np.float32)
    group = make_group(n, d)
    full, with_dropouts = (
        record_session(group, update_D),
        record_session(group, update_D, dropouts=min(DROPOUTS, n - group.descriptor.needed_survivors)),
    )
    ours = {
        **_site_workloads(full, update_D),
        **_server_workloads(full, with_dropouts),
    }
    baselines = _baseline_workloads(group.descriptor.num_words, n)
    peers = flower_workloads(update_D, n, group.descriptor.threshold) if with_peers else {}
    names = [*ours, *(f"limit: {name}" for name in baselines), *(f"peer: {name}" for name in peers)]
    timings = time_interleaved(
        dict(zip(names, [*ours.values(), *baselines.values(), *peers.values()], strict=True)), repeats
    )
    rows = [_row(name, timings, peak_mb(work)) for name, work in ours.items()]
    phases = [time_server_phases(full) for _ in range(max(repeats, 3))]
    for phase in (MaskingPhase.KEYS, MaskingPhase.SHARES, MaskingPhase.MASKED, MaskingPhase.ACKS, MaskingPhase.UNMASK):
        seconds = statistics.median(samples[phase] for samples in phases)
        rows.append(make_row(f"server: collect {phase.name.lower()}", seconds))
    plain_bytes, masked_bytes = update_D.nbytes, count_upload_bytes(full)
    rows.append(
        make_row("bytes up of a site")
        | {"bytes": masked_bytes, "limit_bytes": plain_bytes, "ratio_to_limit": masked_bytes / plain_bytes}
    )
    return rows


def format_row(row: Mapping[str, Any]) -> str:
    """Format a row as text."""
    unit = 1 if (row["seconds"] or 0) > 0.5 else 1000
    figures = (
        ("", row["seconds"], unit, " s" if unit == 1 else " ms"),
        ("ratio to baseline ", row["ratio_to_limit"], 1, ""),
        (f"{row['peer']} takes ", row["ratio_to_peer"], 1, " times as long"),
        ("ratio to the plain rule ", row.get("ratio_to_plain"), 1, ""),
        ("with links ", row.get("linked_seconds"), 1, " s"),
        ("with links, ratio to baseline ", row.get("linked_ratio_to_limit"), 1, ""),
        ("adds ", row.get("added_seconds"), 1, " s"),
        ("sends ", row.get("bytes_per_value"), 1, " bytes per value"),
        ("baseline sends ", row.get("limit_bytes_per_value"), 1, ""),
        ("upload / plain update ", row.get("upload_ratio_to_plain"), 1, ""),
        ("relative error ", row.get("relative_error"), 1, ""),
        ("peak ", row["peak_mb"], 1, " MB"),
        ("", row.get("bytes"), 1, " bytes"),
    )
    shown = [f"{before}{figure * factor:.3g}{after}" for before, figure, factor, after in figures if figure is not None]
    return f"{row['name']:<39} {', '.join(shown)}"


def _site_workloads(session: Session, update_D: npt.NDArray[np.float32]) -> dict[str, Workload]:
    member, state, masked_D = (
        session.group.members[0],
        masked_state(session),
        np.zeros(session.group.descriptor.num_words, "<u4"),
    )
    add, subtract = _seeds(len(session.rows) // 2), _seeds(len(session.rows) - len(session.rows) // 2)
    offer = session.collection.offer()

    def answer(phase: MaskingPhase) -> Workload:
        before, message = session.before[phase]
        return lambda: receive(before, message, member)

    return {
        "masks": lambda: apply_masks(masked_D, add=add, subtract=subtract),
        "masked upload": lambda: mask(state, update_D, member),
        "site: join": lambda: join(offer, member, session.group.local),
        "site: check keys, deal shares": answer(MaskingPhase.SHARES),
        "site: open shares": answer(MaskingPhase.MASKED),
        "site: acknowledge": answer(MaskingPhase.ACKS),
        "site: reveal shares": answer(MaskingPhase.UNMASK),
    }


def _server_workloads(full: Session, with_dropouts: Session) -> dict[str, Workload]:
    """Return the server's unmasking workloads: for all sites, and after dropouts."""
    gone = f", {len(full.rows) - len(with_dropouts.rows)} sites gone"
    opened = {"": recover_masks(full.collection), gone: recover_masks(with_dropouts.collection)}

    def make_sum(session: Session, opening: RecoveredMasks) -> Workload:
        rows = [(site, session.rows[site]) for site in opening.survivors]
        return lambda: unmask_sum(session.group.descriptor, opening, rows)

    return {
        "server: open": lambda: recover_masks(full.collection),
        f"server: open{gone}": lambda: recover_masks(with_dropouts.collection),
        "server: add up": make_sum(full, opened[""]),
        f"server: add up{gone}": make_sum(with_dropouts, opened[gone]),
    }


def _baseline_workloads(num_words: int, n: int) -> dict[str, Workload]:
    """Return baseline workloads that do only the unavoidable AES, addition and hashing work."""
    buffer = make_keystream_buffer()
    chunk_size = KEYSTREAM_BYTES // 4
    sum_B, chunk_B = np.zeros(chunk_size, "<u4"), buffer[:KEYSTREAM_BYTES].view("<u4")
    row_D, total_D = np.ones(num_words, "<u4"), np.zeros(num_words, "<u4")
    sizes = [min(chunk_size, num_words - start) for start in range(0, num_words, chunk_size)]

    def expand() -> None:
        stream = Keystream(_seeds(1)[0])
        for size in sizes:
            stream.read_into(buffer, 4 * size)

    def masks() -> None:
        for _ in range(n):
            expand()
            for size in sizes:
                np.add(sum_B[:size], chunk_B[:size], out=sum_B[:size])

    def upload() -> None:
        masks()
        expand()
        hashlib.sha256(row_D.data).digest()

    def add() -> None:
        masks()
        for _ in range(n):
            np.add(total_D, row_D, out=total_D)

    return {
        "masks": masks,
        "masked upload": upload,
        "server: add up": add,
    }


def _row(name: str, timings: Mapping[str, Timing], peak: float) -> dict[str, Any]:
    limit, peer = timings.get(f"limit: {name}"), timings.get(f"peer: {name}")
    result = make_row(name, timings[name].cpu, limit.cpu if limit else None, peak_mb=peak)
    if peer:
        result |= {"peer": "flwr SecAgg+", "ratio_to_peer": peer.cpu / timings[name].cpu}
    return result


def _seeds(count: int) -> list[Secret]:
    return [Secret(os.urandom(32)) for _ in range(count)]


if __name__ == "__main__":
    main()
