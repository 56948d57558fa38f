"""Run a site on Ray: the client in one bundle of a placement group, and a cluster agent in each of the others.

    ray job submit --working-dir . -- python deploy/cluster/site_on_ray.py --home /shared/foedus/st-anna --machines 2

Ray gang-schedules the bundles on different machines. The client and agents run as subprocesses, so their exit does not
kill a Ray worker. This script forwards SIGTERM to them, which makes them checkpoint and exit.
"""

from __future__ import annotations

import argparse
import os
import signal
import subprocess
import sys
from types import FrameType

import ray
from foedus.core.ray_start import quiet_ray_start
from ray.util.placement_group import placement_group
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

PORT = 29400


@ray.remote(max_concurrency=2)
class Machine:
    """Ray actor that runs one foedus process in its bundle."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None

    def address(self) -> str:
        """Return this machine's IP address."""
        return str(ray.util.get_node_ip_address())

    def run(self, command: list[str], env: dict[str, str]) -> int:
        """Run a command and return its exit status."""
        self._process = subprocess.Popen(command, env={**os.environ, **env})
        return self._process.wait()

    def stop(self) -> None:
        """Ask the process to checkpoint and exit."""
        if self._process is not None:
            self._process.send_signal(signal.SIGTERM)


def main() -> int:
    """Reserve the machines, run the client and agents, and return the client's exit status."""
    parser = argparse.ArgumentParser(description="Run a foedus site on a Ray cluster.")
    parser.add_argument("--home", required=True, help="the site's home, on a file system that all machines share")
    parser.add_argument("--machines", type=int, default=2, help="number of machines")
    parser.add_argument("--gpus", type=int, default=8, help="GPUs per machine")
    parser.add_argument("--cpus", type=int, default=32, help="CPUs per machine")
    args = parser.parse_args()
    with quiet_ray_start():  # without a running cluster, Ray starts one
        ray.init()
    bundles = [{"CPU": args.cpus, "GPU": args.gpus}] * args.machines
    gang = placement_group(bundles, strategy="STRICT_SPREAD")
    ray.get(gang.ready())
    machines = [
        Machine.options(
            num_cpus=args.cpus,
            num_gpus=args.gpus,
            scheduling_strategy=PlacementGroupSchedulingStrategy(gang, placement_group_bundle_index=bundle),
        ).remote()
        for bundle in range(args.machines)
    ]
    env = {
        "NNODES": str(args.machines),
        "MASTER_ADDR": ray.get(machines[0].address.remote()),
        "MASTER_PORT": str(PORT),
        "LOCAL_WORLD_SIZE": str(args.gpus),
    }
    kinds = [["up"]] + [["cluster-agent"]] * (args.machines - 1)
    running = [
        machine.run.remote(["foedus", "site", *kind, "--home", args.home], {**env, "NODE_RANK": str(rank)})
        for rank, (machine, kind) in enumerate(zip(machines, kinds, strict=True))
    ]

    def stop_all(_number: int, _frame: FrameType | None) -> None:
        for machine in machines:
            machine.stop.remote()

    signal.signal(signal.SIGTERM, stop_all)
    status = int(ray.get(running[0]))  # the client detects lost agents itself
    stop_all(signal.SIGTERM, None)
    return status


if __name__ == "__main__":
    sys.exit(main())
