"""Access of sites to the models of finished runs. Only a site that contributed an update gets one."""

from __future__ import annotations

from pathlib import Path

from ...core.lookup import resolve_name
from ...errors import AccessDenied, NotFound, RunStateError
from ...protos.messages import Phase, Work
from ...protos.v1 import transfer_pb2
from ..federation import Federation
from ..storage.bases import fetch_model
from ..storage.records import Run, RunState


def describe_result(fed: Federation, site: str, prefix: str, *, best: bool) -> transfer_pb2.Result:
    """Name the last or best model of a run, or without ``prefix`` of the site's latest finished run.

    Raises:
        NotFound: The site contributed to no such run, or it has no such model.
        RunStateError: The run has not finished.
    """
    run = _find_run(fed, site, prefix)
    sha256 = run.best_sha256 if best else (fed.rounds.last_model(run.id) or (0, ""))[1]
    if not sha256:
        raise NotFound(f"run {run.id} has no {'best' if best else 'trained'} model")
    return transfer_pb2.Result(run=run.id, name=run.name, sha256=sha256, num_bytes=fed.blobs.measure(sha256))


async def open_result(fed: Federation, site: str, prefix: str, sha256: str) -> tuple[Path, Work]:
    """Locate the file of a run's result, which is audited, or of a part of its base, and the run's last round.

    Raises:
        NotFound, RunStateError: As ``describe_result``; also if the server does not hold that part of the base.
        AccessDenied: The file belongs to neither.
    """
    run = _find_run(fed, site, prefix)
    number, last = fed.rounds.last_model(run.id) or (0, "")
    work = Work(run.id, number, Phase.TRAIN)
    if sha256 in (last, run.best_sha256):
        fed.runs.record_download(run.id, site, sha256)
        return fed.blobs.locate(sha256), work
    if run.plan.mode.hides_model:  # an encrypted model is an offset from the initial one, which has the base
        last = run.initial_sha256
        if sha256 == last:
            return fed.blobs.locate(sha256), work
    with fed.blobs.pin() as pins:
        await fetch_model(pins, last)
        base = fed.model_file(last).base if last else None
    if base is None or not (sha256 == base.sha256 or sha256 in base.digests.values()):
        raise AccessDenied(f"download refused: {sha256[:12]}… is not part of the result of run {run.id}")
    return fed.blobs.locate(sha256), work


def _find_run(fed: Federation, site: str, prefix: str) -> Run:
    """Look among the site's own runs only, so that an error reveals nothing about the others."""
    if prefix:
        runs = [run for run in fed.runs.all() if run.id.startswith(prefix) or run.name == prefix]
    else:
        runs = [run for run in fed.runs.all([RunState.FINISHED]) if run.plan.gossip is None]
    runs = [run for run in runs if fed.participations.has_contributed(run.id, site)]
    id = resolve_name(prefix, {run.id: run.name for run in runs})
    runs = [run for run in runs if run.id.startswith(id)]
    if not runs or (prefix and len(runs) > 1):
        which = f"{len(runs)} runs with the name or ID {prefix!r:.80}, expected one" if prefix else "no finished run"
        raise NotFound(f"site {site} has contributed an update to {which}", hint="ask the operator for the run's ID")
    run = runs[-1]
    if run.plan.gossip is not None:
        raise NotFound(f"the models of gossip run {run.id} are stored only at its sites, and this site has none")
    if run.state is not RunState.FINISHED:
        raise RunStateError(f"run {run.id} is {run.state}, and sites get only the model of a finished run")
    return run
