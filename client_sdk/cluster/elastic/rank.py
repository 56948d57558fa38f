"""Context passed to the code that runs inside a rank."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from ...dpsgd.encoder_cache.store import OutputStore
from ..mesh import Mesh
from ..monitor.history import MonitorHistory
from ..state.resident_base import ResidentBase
from .control import World
from .heartbeat import RankHeartbeat
from .job_folder import JobFolder, LocalJob

if TYPE_CHECKING:  # a rank joins its group before it imports the code for training
    from ..parallel.resident_model import ResidentModel


@dataclass(frozen=True, slots=True)
class RankEnv:
    """A rank's place in the world and on its machine."""

    rank: int
    local_rank: int


class RestartNeeded(Exception):
    """The job cannot run in a process that has run another."""


@dataclass(slots=True)
class ResidentState:
    """All that a rank keeps from one job to the next.

    Attributes:
        num_jobs: Number of earlier jobs in this process.
        num_global_hooks: Number of global module and optimizer hooks after the first job had loaded its task.
        mesh: The mesh, whose process groups are costly to create.
        base: The frozen tensors.
        model: The task and the model of the previous job, if the current one has the same ``round_key``.
        round_key: All that a private round's task and model depend on, or None in other jobs.
        encoder_outputs: The outputs of frozen encoders that DP-SGD has cached.
        verdicts: The results of DP-SGD's probe and of its trials of shapes and class weights, for the latest run.
        history: The training monitor's state.
        history_key: The settings of the jobs for which ``history`` is valid.
    """

    num_jobs: int = 0
    num_global_hooks: int = 0
    mesh: Mesh | None = None
    base: ResidentBase = field(default_factory=ResidentBase)
    model: ResidentModel | None = None
    round_key: object = None
    encoder_outputs: OutputStore | None = None
    verdicts: dict[str, tuple[Any, Any, Any]] = field(default_factory=dict)
    history: MonitorHistory = field(default_factory=MonitorHistory)
    history_key: object = None


@dataclass(frozen=True, slots=True)
class RankContext:
    """A rank's identity, job and connection to the client.

    Rank 0 reads the input model from ``folder`` and writes the result there.
    """

    env: RankEnv
    world: World
    local: LocalJob  # job description and this machine's task entry
    folder: JobFolder
    heartbeat: RankHeartbeat
    resident: ResidentState = field(default_factory=ResidentState)
