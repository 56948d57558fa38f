"""An environment for starting Ray, in which it neither reports usage nor contacts cloud metadata services."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path

CLUSTER_FILE = "ray_bootstrap_config.yaml"


@contextmanager
def quiet_ray_start() -> Iterator[None]:
    """Set the environment that a Ray head started in this block inherits.

    Even with usage statistics and dashboard off, a head asks the metadata services of three clouds where it runs,
    unless its home holds ``CLUSTER_FILE``. ``HOME`` therefore names a folder with that file and with links to
    everything in the real home, so that workers still find the user's packages, caches and tokens.
    """
    os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")
    before = os.environ.get("HOME")
    os.environ["HOME"] = str(_build_home(Path(os.path.expanduser("~"))))  # noqa: PTH111  (it never raises)
    try:
        yield
    finally:
        if before is None:
            del os.environ["HOME"]
        else:
            os.environ["HOME"] = before


@cache
def _build_home(real: Path) -> Path:
    # Like Ray's session folder, it is never deleted: the head reads the file later, and may outlive this process.
    home = Path(tempfile.mkdtemp(prefix="foedus-ray-home-"))
    (home / CLUSTER_FILE).write_text("{}\n")
    with suppress(OSError):  # a service may have no home
        for entry in real.absolute().iterdir():
            if entry.name != CLUSTER_FILE:
                (home / entry.name).symlink_to(entry)
    return home
