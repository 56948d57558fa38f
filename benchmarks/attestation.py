"""Benchmark the attestation of one connection, with swtpm and a server process on this machine.

python benchmarks/attestation.py --repeats 50

It needs the services of the tests: run ``make services`` first.
"""

from __future__ import annotations

import asyncio
import platform
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import psutil
from foedus.client_sdk.attestation.attester import Attester, Prover
from foedus.client_sdk.config import AttestationEntry
from foedus.client_sdk.home import SiteHome
from foedus.privacy.attestation.evidence import CodeDigests
from foedus.protos.v1 import enrolment_pb2, enrolment_pb2_grpc
from foedus.simulations.local import LocalFederation
from support.report import make_parser, make_row, print_json, print_table, table

sys.path.append(str(Path(__file__).parents[1] / "tests" / "support"))
from software_tpm import SoftwareTpm, Vendor, compute_pcrs

CODE = CodeDigests({"toy": "ab" * 32})
BOOT = {index: f"component {index}" for index in (0, 2, 4, 7, 8, 9, 11, 12)}
NUM_CALLS = 2000


def read_cpu_seconds(*processes: psutil.Process) -> float:
    """Return the CPU time of some processes and of their children that have exited."""
    return sum(sum(process.cpu_times()[:4]) for process in processes)


async def count_bytes(home: SiteHome, entry: AttestationEntry, stub: Any) -> int:
    """Return the size of the four messages of one attestation."""
    with tempfile.TemporaryDirectory() as folder:
        prover = Prover(home, entry, Path(folder))
        challenge = await stub.BeginAttestation(identity := prover.identify())
        token = await stub.FinishAttestation(evidence := prover.answer(challenge, CODE))
    return sum(message.ByteSize() for message in (identity, challenge, evidence, token))


async def measure(fed: LocalFederation, tpm: SoftwareTpm, entry: AttestationEntry, repeats: int) -> dict[str, float]:
    """Return the costs of one attestation."""
    home, server = SiteHome(fed.folder / "site"), psutil.Process(fed.processes["server"].pid)
    attester, site, seconds = Attester(home, entry), (psutil.Process(), psutil.Process(tpm.process.pid)), []
    async with attester.open_channel(f"127.0.0.1:{fed.port}") as channel:
        num_bytes = await count_bytes(home, entry, enrolment_pb2_grpc.EnrolmentStub(channel))
        site_before, server_before = read_cpu_seconds(*site), read_cpu_seconds(server)
        for _ in range(repeats):
            started = time.perf_counter()
            assert await attester.attest(channel, CODE) == "image"
            seconds.append(time.perf_counter() - started)
    return {
        "median_ms": 1000 * statistics.median(seconds),
        "site_cpu_ms": 1000 * (read_cpu_seconds(*site) - site_before) / repeats,
        "server_cpu_ms": 1000 * (read_cpu_seconds(server) - server_before) / repeats,
        "bytes": num_bytes,
    }


async def measure_call(fed: LocalFederation, entry: AttestationEntry | None) -> float:
    """Return the site's CPU milliseconds for a minimal call, with a token if ``entry`` is given."""
    attester = Attester(SiteHome(fed.folder / "site"), entry)
    async with attester.open_channel(f"127.0.0.1:{fed.port}") as channel:
        if entry is not None:
            await attester.attest(channel, CODE)
        stub, started = enrolment_pb2_grpc.EnrolmentStub(channel), time.process_time()
        for _ in range(NUM_CALLS):
            await stub.Locate(enrolment_pb2.LocateRequest())
        return 1000 * (time.process_time() - started) / NUM_CALLS


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--repeats", type=int, default=50)
    arguments = parser.parse_args()
    vendor, reference = Vendor.create(), {"name": "image", "pcrs": compute_pcrs(BOOT), "tasks": CODE.tasks}
    settings = {"attestation": {"roots": vendor.pem, "references": [reference]}, "limits": {"calls_per_second": 1e6}}
    with (
        tempfile.TemporaryDirectory() as folder,
        SoftwareTpm(BOOT) as tpm,
        LocalFederation(Path(folder), settings=settings) as fed,
    ):
        entries = {
            "attestation key": AttestationEntry(**tpm.provision_attestation_key(vendor)),
            "endorsement key": AttestationEntry(**tpm.provision_endorsement_key(vendor)),
        }
        fed.start_server()
        fed.add_host("site")
        rows = {name: asyncio.run(measure(fed, tpm, entry, arguments.repeats)) for name, entry in entries.items()}
        plain_ms, token_ms = (asyncio.run(measure_call(fed, entry)) for entry in (None, entries["attestation key"]))
    columns = {
        "median_ms": "{:.0f} ms",
        "site_cpu_ms": "{:.0f} ms",
        "server_cpu_ms": "{:.1f} ms",
        "bytes": "{:,} bytes",
    }
    cells = [[name, *(form.format(row[key]) for key, form in columns.items())] for name, row in rows.items()]
    text = table(["Certificate", "Median time", "Site and TPM CPU", "Server CPU", "Messages"], cells)
    call = (
        f"A minimal call takes the site {plain_ms:.2f} ms of CPU time without a token, and {token_ms:.2f} ms with one."
    )
    print_table(arguments, f"{text}\n\n{call}")
    if arguments.json:
        results = [make_row(name, row["median_ms"] / 1000, **row) for name, row in rows.items()]
        results.append(make_row("call with a token", token_ms / 1000, plain_ms / 1000))
        print_json("attestation", {"repeats": arguments.repeats}, {"platform": platform.platform()}, results)


if __name__ == "__main__":
    main()
