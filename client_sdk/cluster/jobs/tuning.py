"""Pass the automatic DP-SGD settings to the ranks, and their noisy statistics back to the client."""

from __future__ import annotations

import hashlib
from dataclasses import replace
from pathlib import Path

import safetensors.numpy

from ....algorithms.interface import Tensors
from ....core.files import storage_errors, write_private
from ....models.modelfile import ModelFile
from ...dpsgd.tuning.step import RoundTuning
from ...task import DpSgdParameters, TrainingJob
from ..collective_errors import run_on_rank_0
from ..elastic.job_folder import JobFolder, JobTuning


def write_tuning(folder: JobFolder, terms: DpSgdParameters, broadcast: Tensors, structure: str = "") -> JobTuning:
    """Write the server's settings for the ranks."""
    write_private(folder.broadcast, content := safetensors.numpy.save(dict(broadcast)))
    return JobTuning(terms=terms, sha256=hashlib.sha256(content).hexdigest(), structure=structure)


def load_tuning(folder: JobFolder, terms: DpSgdParameters, job: TrainingJob) -> RoundTuning:
    """Return the round's settings on every rank. Collective."""
    layout, broadcast = run_on_rank_0(
        lambda: (ModelFile.open(folder.received).layout, _read(folder.broadcast)), "reading the server's settings"
    )
    return RoundTuning(terms, layout, replace(job, privacy=terms.privacy, broadcast=broadcast))


def write_extras(folder: JobFolder, extras: Tensors) -> None:
    """Write the statistics of rank 0. Collective. The other ranks drew other noise, so theirs must not be used."""
    run_on_rank_0(lambda: write_private(folder.extras, safetensors.numpy.save(dict(extras))), "writing the statistics")


def read_extras(folder: JobFolder) -> Tensors:
    """Return the statistics of a finished job."""
    return _read(folder.extras)


def _read(path: Path) -> Tensors:
    with storage_errors(f"reading {path}"):
        return safetensors.numpy.load(path.read_bytes())
