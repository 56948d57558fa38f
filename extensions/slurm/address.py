"""Choose an address for the store that Slurm's nodes can reach."""

from __future__ import annotations

import logging
import os
import socket
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from ...client_sdk.cluster.elastic.network import find_source_address, resolves_to_loopback
from ...client_sdk.config.cluster import LOCAL_ADDRESS, ClusterSettings
from ...core.logs import log_event
from . import jobs as slurm
from .records import SlurmRecord

log = logging.getLogger(__name__)

RETRY_SECONDS = 5.0


def choose_address(settings: ClusterSettings, cluster: Path, should_stop: Callable[[], bool]) -> str:
    """Return ``host:port`` for the store. ``cluster`` is the site's cluster folder.

    Under Slurm, the default host is this machine's name. If that resolves to loopback, the address on the route to the
    nodes replaces it. The store has no authentication, so it never listens on all interfaces.
    """
    address = settings.address
    if settings.sbatch is not None:
        if address != LOCAL_ADDRESS:
            return address
        address = f"{socket.gethostname()}:0"
    elif address == LOCAL_ADDRESS or "SLURM_JOB_NODELIST" not in os.environ:
        return address
    host, _, port = address.rpartition(":")
    if not resolves_to_loopback(host):
        return address
    try:
        if settings.sbatch is not None:
            nodes = _wait_for_nodes(settings.sbatch, cluster, should_stop)
        else:
            nodes = slurm.expand_hosts(os.environ["SLURM_JOB_NODELIST"])
            if host not in nodes:  # cluster.address asks for loopback
                return address
    except slurm.SlurmError as error:
        log_event(log, "slurm_failed", logging.WARNING, reason=str(error))
        return address
    return f"{find_source_address(nodes) or host}:{port}"


def _wait_for_nodes(options: Sequence[str], cluster: Path, should_stop: Callable[[], bool]) -> list[str]:
    """List the nodes. The site counts as queued while Slurm's controller does not answer."""
    record = SlurmRecord(cluster)
    try:
        record.mark(queued=True)
        while True:
            try:
                return slurm.list_node_addresses(options)
            except slurm.SlurmError as error:
                if not error.is_temporary or should_stop():
                    raise
                log_event(log, "slurm_failed", logging.WARNING, reason=str(error))
            time.sleep(RETRY_SECONDS)
    finally:
        record.cancel()
