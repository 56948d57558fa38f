"""A real Ray cluster on loopback, whose processes cannot see one folder."""

import os
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest

HEAD = """
import sys
import ray
from foedus.core.ray_start import quiet_ray_start
with quiet_ray_start():
    cluster = ray.init(
        num_cpus=2, include_dashboard=False, log_to_driver=False, _node_ip_address="127.0.0.1", _temp_dir=sys.argv[1],
        object_store_memory=200 << 20,
    )
print(cluster.address_info["gcs_address"], flush=True)
sys.stdin.read()
"""
HIDE = ["unshare", "--map-root-user", "--mount", "sh", "-c", 'mount -t tmpfs none "$0" && exec "$@"']


@contextmanager
def ray_cluster(hidden):
    """Connect this process to a new cluster, and yield the folder of Ray's logs.

    Another process starts it: what this one forks can hang, once gRPC has threads in it.
    """
    if subprocess.run([*HIDE, hidden, "true"], capture_output=True, check=False).returncode:
        pytest.skip("hiding a folder needs root or unprivileged user namespaces")
    with tempfile.TemporaryDirectory(prefix="ray-") as folder, pytest.MonkeyPatch.context() as patch:
        patch.setenv("RAY_USAGE_STATS_ENABLED", "0")
        patch.setenv("RAY_AUTH_MODE", "disabled")  # it is reached from this machine alone
        patch.setenv("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "0")  # on Linux too, this keeps Ray on loopback
        ray = pytest.importorskip("ray")
        with subprocess.Popen(
            [*HIDE, hidden, sys.executable, "-c", HEAD, folder],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=os.environ | {"TMPDIR": folder},
        ) as head:
            try:
                address = head.stdout.readline().strip()
                assert address.startswith("127.0.0.1:"), "Ray did not start on loopback"
                ray.init(address, _node_ip_address="127.0.0.1", log_to_driver=False, configure_logging=False)
                yield Path(folder) / "session_latest" / "logs"
            finally:
                ray.shutdown()
                head.stdin.close()
