"""A masked round in which sites drop out at the most expensive point: after sharing their secrets, before uploading."""

from __future__ import annotations

import os
import time
from typing import Any
from unittest import mock

import numpy as np
from foedus.models.modelfile import ModelFile

from ..report import make_row
from .dropout_task import HOLD, make_update
from .federation import POLL_SECONDS, LoadFederation

TASK = "dropout_task.py"


def measure_dropouts(federation: LoadFederation, num_dropouts: int, cohort: dict[str, Any]) -> dict[str, Any]:
    """Return a result row for one round. Its error is relative to the survivors' weighted mean in float64."""
    sites = federation.sites
    dropouts, survivors = sites[:num_dropouts], sites[num_dropouts:]
    with mock.patch.dict(os.environ, {HOLD: "1"}):
        doomed = federation.start_sites(dropouts, per_host=4)  # each holds one thread of a small pool
    federation.start_sites(survivors)
    run = federation.start_run(
        1, protection="masks", cohort={"minimum": len(sites), "quorum": len(survivors), **cohort}
    )
    _wait_for(federation, "round_opened")
    before, started = federation.read_usage(), time.monotonic()
    _wait_for(federation, "update_accepted")  # a site masks its update only after all have shared their secrets
    for host in doomed:
        federation.kill(host)
    federation.finish_run(run, seconds=3600)
    after, seconds = federation.read_usage(), time.monotonic() - started

    (round,) = federation.show(run).rounds
    accepted = sorted(part.site for part in round.participations if part.verdict == "accepted")
    assert accepted == survivors, f"{len(accepted)} updates were accepted"
    assert "round_failed" not in federation.log("server")
    federation.fetch(run, "last", federation.folder / "last.safetensors", overwrite=True)
    last_D, first_D = (
        ModelFile.open(federation.folder / f"{name}.safetensors").read().trainable_D for name in ("last", "initial")
    )
    updates, weights = zip(*(make_update(site, federation.values) for site in survivors), strict=True)
    mean_D = np.average(np.array(updates, np.float64), axis=0, weights=weights)
    return make_row(
        f"masks, {len(sites)} sites, {num_dropouts} dropouts",
        after.cpu_seconds - before.cpu_seconds,
        round_seconds=seconds,
        peak_mb=after.peak_mb,
        relative_error=float(np.linalg.norm(last_D - first_D - mean_D) / np.linalg.norm(mean_D)),
    )


def _wait_for(federation: LoadFederation, event: str) -> None:
    while event not in (log := federation.log("server")):
        if "run_failed" in log or "run_paused" in log or federation.processes["server"].poll() is not None:
            raise SystemExit(f"the run ended before {event}:\n{log[-2000:]}")
        time.sleep(POLL_SECONDS)
